"""Measures indexing with pooled `dinov2-small`, beside the usual script and ONNX Runtime. Writes benchmarks/README.md.

    python -m benchmarks.jobs.indexing [--quick] [--print] [--rounds N] [--usual-python PYTHON]

Run it on an idle machine. The first run generates the images and ONNX files, and keeps them in the virtual environment.
The contenders take turns, and each figure is the median of the rounds. Every round has files that no node has seen.
"""

from __future__ import annotations

import argparse
import io
import re
import subprocess
import sys
import tempfile
import time
import warnings
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median

import numpy as np
import pillow_heif
from edgecache.common.system import cpu_count
from edgecache.encoder.images.preprocessing import compute_crop_box
from edgecache.encoder.load import load
from edgecache.encoder.presets import PRESETS
from PIL import Image

from benchmarks.support import cpu_tables, report
from benchmarks.support.indexing_inputs import KEPT, KINDS, fill_folder, read_originals
from tests.system.nodes import CLIENT, Nodes

WRITER = "python -m benchmarks.jobs.indexing"
PACKAGES = ("Pillow", "pillow-heif", "av", "onnxruntime")
PRESET = PRESETS["dinov2-small"]
SPEC = f"{PRESET.name}?output=pooled"
LOOPBACK = ("--no-mdns", "--peer-listen", "127.0.0.1:0")
ROUNDS = 9  # On an idle virtual machine, the speedup of a single round differs from the median by up to 17%.
# `put` prints tenths of a second, which would put the ratio of a round off by up to 7%. This adds the exact time.
EXACT_CLIENT = f"""
import sys
from edgecache.common.startup import guard_imports

with guard_imports():
    from edgecache.cli.indexing.job_summary import JobSummary

def print_totals(summary, elapsed_s, print_rounded=JobSummary.print_totals):
    print_rounded(summary, elapsed_s)
    print("exactly", elapsed_s, file=sys.stderr)

JobSummary.print_totals = print_totals
{CLIENT}
"""


def export_model():
    """Export the model's pooled output, once, and return the ONNX files by precision."""
    target = KEPT / f"{PRESET.name}-{PRESET.commit}"
    if not target.exists():
        import torch
        import transformers
        from onnxruntime.quantization import quantize_dynamic

        class Pooled(torch.nn.Module):
            def __init__(self):
                super().__init__()
                self.model = transformers.AutoModel.from_pretrained(PRESET.repository, revision=PRESET.commit)

            def forward(self, pixels):
                return self.model(pixel_values=pixels).pooler_output

        KEPT.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=KEPT) as scratch, warnings.catch_warnings(action="ignore"):
            (built := Path(scratch, "built")).mkdir()
            pixels, exported = torch.zeros(1, 3, 224, 224), built / "float32.onnx"
            torch.onnx.export(Pooled().eval(), (pixels,), exported, input_names=["pixels"], dynamo=False)
            quantize_dynamic(exported, built / "INT8.onnx", op_types_to_quantize=["MatMul"], per_channel=True)
            built.rename(target)
    return {precision: target / f"{precision}.onnx" for precision in ("float32", "INT8")}


def preprocess_with_pillow(image):
    """Return the preset's input (3, height, width) without edgecache's own resize, which a script would not have."""
    settings = PRESET.preprocessing
    box = compute_crop_box(*image.size, settings)
    pixels = np.asarray(image.resize((settings.width, settings.height), settings.resample, box))
    pixels = pixels.transpose(2, 0, 1).astype(np.float32, order="C") * np.float32(settings.scale)
    return (pixels - np.float32(settings.mean)[:, None, None]) / np.float32(settings.std)[:, None, None]


class OnnxScript:
    """What an expert would write: one image per core, and JPEGs decoded at the smallest scale that fits the model."""

    def __init__(self, model):
        import onnxruntime

        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(model, options, ["CPUExecutionProvider"])

    def embed(self, file, *, is_drafted=True):
        with Image.open(file) as image:
            if is_drafted and image.format == "JPEG":
                image.draft("RGB", (PRESET.preprocessing.side_min,) * 2)
            pixels = preprocess_with_pillow(image.convert("RGB"))
        return self._session.run(None, {"pixels": pixels[None]})[0]

    def index(self, folder):
        started = time.perf_counter()
        with ThreadPoolExecutor(cpu_count()) as pool:
            list(pool.map(self.embed, sorted(folder.iterdir())))
        return time.perf_counter() - started


class UsualScript:
    """Runs `benchmarks.jobs.usual_script` under `python`, because torchvision must match the build of torch."""

    def __init__(self, python):
        command = [python, "-I", Path(__file__).with_name("usual_script.py"), PRESET.repository, PRESET.commit]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.libraries = self._process.stdout.readline().strip()
        if not self.libraries:
            sys.exit(f"The usual script failed under {python}. It needs torch, transformers and pillow-heif.")

    def index(self, folder):
        print(folder, file=self._process.stdin, flush=True)
        return float(self._process.stdout.readline())

    def close(self):
        self._process.communicate()


class Installation:
    """A running node with default settings, and the `edgecache` command."""

    def __init__(self, nodes):
        self._node = nodes.start("--encoder", SPEC, *LOOPBACK, without=("--memory", "--disk"))
        assert self._node.request("POST", "/v1/features", read_originals(KINDS[0])[0]).status == 200

    def index(self, folder):
        """Return the wall time that `put` reports, which excludes its startup."""
        command = [sys.executable, "-c", EXACT_CLIENT, "put", "--url", self._node.url, folder]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        summary = re.search(r" encoded, 0 already cached\nexactly (\S+)", done.stderr)
        assert summary, done.stderr
        return float(summary[1])


def measure_cosines(scripts, photographs):
    """Return each contender's worst cosine to the float32 model on fully decoded photographs."""
    reference = scripts["float32 script"]
    exact = np.concatenate([reference.embed(io.BytesIO(file), is_drafted=False) for file in photographs])
    outputs = {name: [script.embed(io.BytesIO(file)) for file in photographs] for name, script in scripts.items()}
    outputs["edgecache"] = load(SPEC).encode_batch(photographs)
    cosines = {}
    for name, rows in outputs.items():
        actual = np.concatenate(rows)
        norms = np.linalg.norm(actual, axis=1) * np.linalg.norm(exact, axis=1)
        cosines[name] = min((actual * exact).sum(axis=1) / norms)
    return cosines


def time_indexing(contenders, kind, count, rounds):
    """Return each contender's per-round times for indexing `count` new files."""
    times_s = defaultdict(list)
    for _ in range(rounds):
        with tempfile.TemporaryDirectory() as folder:
            fill_folder(Path(folder), kind, count)
            for name, contender in contenders.items():
                times_s[name].append(contender.index(Path(folder)))
    return times_s


def describe_speedup(ours_s, theirs_s):
    """Format the ratio of the median times, with the range of the per-round ratios."""
    ratios = [theirs / ours for ours, theirs in zip(ours_s, theirs_s, strict=True)]
    return f"{median(theirs_s) / median(ours_s):.2f}× ({min(ratios):.2f} to {max(ratios):.2f})"


def measure(usual_python, count=None, rounds=ROUNDS) -> cpu_tables.Column:
    pillow_heif.register_heif_opener()
    scripts = {f"{precision} script": OnnxScript(model) for precision, model in export_model().items()}
    cosines = measure_cosines(scripts, read_originals(KINDS[0]))  # This also warms up the scripts and the preset.
    worst = ", ".join(f"{cosines[name]:.4f}" for name in ("edgecache", *scripts))
    notes = {"Worst cosine: edgecache, float32, INT8": worst, "Rounds": str(rounds)}
    figures = {}
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        scripts["usual script"] = stack.enter_context(closing(UsualScript(usual_python)))
        notes["Libraries of the usual script"] = scripts["usual script"].libraries
        nodes = Nodes(Path(scratch))
        stack.callback(nodes.kill_all)
        contenders = {"edgecache": Installation(nodes)} | scripts
        for kind in KINDS:
            files = count or kind.files
            times_s = time_indexing(contenders, kind, files, rounds)
            cells = {name: f"{1000 * median(values) / files:,.1f} ms" for name, values in times_s.items()}
            figures[f"**{kind.name}, edgecache**"] = cells["edgecache"]
            for name in scripts:
                speedup = describe_speedup(times_s["edgecache"], times_s[name])
                figures[f"{kind.name}, {name}"] = f"{cells[name]}, {speedup}"
    return figures | notes


def main() -> None:
    parser = argparse.ArgumentParser(prog=WRITER, description=__doc__)
    report.add_output_options(parser)
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="default: %(default)s")
    parser.add_argument(
        "--usual-python",
        metavar="PYTHON",
        default=sys.executable,
        help="the interpreter of the usual script, which resizes with torchvision if it has it (default: this one)",
    )
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds is {options.rounds}, expected at least 1")
    sizes = {"count": 2, "rounds": 1} if options.quick else {"rounds": options.rounds}
    figures = measure(options.usual_python, **sizes)
    title = "Median wall time per file, without startup, and the range of the rounds' speedups"
    cpu_tables.publish(WRITER, title, figures, PACKAGES, is_written=report.is_written(options))


if __name__ == "__main__":
    main()
