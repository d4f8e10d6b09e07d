"""The rows of `benchmarks.jobs` for indexing phone photographs with pooled `dinov2-small`.

The contenders take turns, and each figure is the median of the rounds. Every round has files that no node has seen.
"""

from __future__ import annotations

import io
import os
import re
import resource
import subprocess
import sys
import tarfile
import tempfile
import time
import warnings
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from statistics import median

import numpy as np
import psutil
from edgecache.common.system import cpu_count
from edgecache.encoder.images.preprocessing import preprocess_image
from edgecache.encoder.load import load
from edgecache.encoder.presets import PRESETS
from PIL import Image, ImageOps

from tests.system.nodes import CLIENT, Nodes

from .images import BUNDLED
from .miss import read_cpu_s
from .report import JobRow, compare_times

RELEASE = "bf5bd3b"
PREVIOUS = f"Release {RELEASE}"
PRESET = PRESETS["dinov2-small"]
SPEC = f"{PRESET.name}?output=pooled"
SIZE = (4032, 3024)
KEPT = Path(sys.prefix) / "benchmarks"
LOOPBACK = ("--no-mdns", "--peer-listen", "127.0.0.1:0")
HIT_INTERVAL_S = 0.02

_PLACEHOLDER = b"unique number..."


def make_photographs(count):
    """Return enlarged photographs with a sensor's noise, which makes each about 3 MB."""
    noise = np.random.default_rng(0).normal(0, 4.5, (SIZE[1], SIZE[0], 1)).astype(np.int16)
    files = []
    for path in sorted(path for path in BUNDLED.iterdir() if path.suffix in (".jpg", ".png"))[:count]:
        enlarged = ImageOps.fit(Image.open(path).convert("RGB"), SIZE)
        pixels = (np.asarray(enlarged) + noise).clip(0, 255).astype(np.uint8)
        Image.fromarray(pixels).save(file := io.BytesIO(), "JPEG", quality=92, comment=_PLACEHOLDER)
        files.append(file.getvalue())
    return files


def fill_folder(folder, photographs, count):
    """Replace the files in `folder` with `count` that differ from all earlier ones in their comment."""
    folder.mkdir(exist_ok=True)
    for number in range(count):
        file = photographs[number % len(photographs)].replace(_PLACEHOLDER, os.urandom(len(_PLACEHOLDER)), 1)
        (folder / f"{number:04}.jpg").write_bytes(file)
    os.sync()  # Writeback would compete with the first contender.


def install_release():
    """Build `RELEASE` with its C extensions, once, and return the environment in which Python imports it."""
    target = KEPT / RELEASE
    if not target.exists():
        KEPT.mkdir(exist_ok=True)
        archive = subprocess.check_output(["git", "archive", RELEASE], cwd=Path(__file__).parents[1])
        with tempfile.TemporaryDirectory(dir=KEPT) as scratch, tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            source, built = Path(scratch, "source"), Path(scratch, "built")
            tar.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.2 has no filters.
            tar.extractall(source)
            install = ["install", "--quiet", "--no-deps", "--no-build-isolation", "--target", built, source]
            subprocess.run([sys.executable, "-m", "pip", *install], check=True)
            built.rename(target)
    environment = {"PYTHONPATH": str(target)}
    check = f"from edgecache.encoder.native import _vit; assert _vit.__file__.startswith({str(target)!r})"
    subprocess.run([sys.executable, "-c", check], env=os.environ | environment, check=True)
    return environment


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


class OnnxScript:
    """What an expert would write: one image per core, and JPEGs decoded at the smallest scale that fits the model."""

    def __init__(self, model):
        import onnxruntime

        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(model, options, ["CPUExecutionProvider"])

    def embed(self, file, *, is_drafted=True):
        with Image.open(file) as image:
            if is_drafted:
                image.draft("RGB", (PRESET.preprocessing.side_min,) * 2)
            pixels = preprocess_image(image.convert("RGB"), PRESET.preprocessing)
        return self._session.run(None, {"pixels": pixels[None]})[0]

    def index(self, folder):
        started = time.perf_counter()
        with ThreadPoolExecutor(cpu_count()) as pool:
            list(pool.map(self.embed, sorted(folder.iterdir())))
        return {"indexing_s": time.perf_counter() - started}


class Installation:
    """A running node with default settings, and the `edgecache` command of the same release."""

    def __init__(self, nodes, environment, photograph):
        self._environment = os.environ | environment
        flags = ("--encoder", SPEC, *LOOPBACK)
        self._node = nodes.start(*flags, environment=environment, without=("--memory", "--disk"))
        assert self._node.request("POST", "/v1/features", photograph).status == 200
        self._hit = f"/v1/features/{sha256(photograph).hexdigest()}"
        self._processes = [parent := psutil.Process(self._node.process.pid), *parent.children()]

    def index(self, folder):
        """Return the wall time of `put` with and without its startup, and the CPU time of all three processes."""
        cpu_s, started = self._read_cpu_s(), time.perf_counter()
        command = [sys.executable, "-c", CLIENT, "put", "--url", self._node.url, folder]
        done = subprocess.run(command, env=self._environment, capture_output=True, text=True, check=False)
        wall_s = time.perf_counter() - started
        summary = re.search(r" in ([\d.]+) s: [\d,]+ encoded, 0 already cached", done.stderr)
        assert summary, done.stderr
        return {"wall_s": wall_s, "indexing_s": float(summary[1]), "cpu_s": self._read_cpu_s() - cpu_s}

    def time_hits(self, folder):
        """Return the 95th percentile of the latency of HTTP hits while `folder` is being indexed."""
        times_s = []
        with ThreadPoolExecutor(1) as pool:
            indexing = pool.submit(self.index, folder)
            while not indexing.done():
                started = time.perf_counter()
                assert self._node.get(self._hit).status == 200
                times_s.append(time.perf_counter() - started)
                time.sleep(HIT_INTERVAL_S)
            indexing.result()
        return np.percentile(times_s, 95)

    def _read_cpu_s(self):
        return read_cpu_s(self._processes) + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def measure_cosines(scripts, photographs):
    """Return each contender's worst cosine to the float32 model on fully decoded photographs."""
    reference = scripts["ONNX Runtime float32"]
    exact = np.concatenate([reference.embed(io.BytesIO(file), is_drafted=False) for file in photographs])
    outputs = {name: [script.embed(io.BytesIO(file)) for file in photographs] for name, script in scripts.items()}
    outputs["edgecache"] = load(SPEC).encode_batch(photographs)
    cosines = {}
    for name, rows in outputs.items():
        actual = np.concatenate(rows)
        norms = np.linalg.norm(actual, axis=1) * np.linalg.norm(exact, axis=1)
        cosines[name] = min((actual * exact).sum(axis=1) / norms)
    return cosines


def measure(count=40, rounds=3) -> list[JobRow]:
    release, photographs = install_release(), make_photographs(count)
    scripts = {f"ONNX Runtime {precision}": OnnxScript(model) for precision, model in export_model().items()}
    cosines = measure_cosines(scripts, photographs)  # This also warms up the scripts and prepares the preset.
    samples = defaultdict(list)
    with tempfile.TemporaryDirectory() as scratch:
        nodes, folder = Nodes(Path(scratch)), Path(scratch, "photos")
        try:
            ours, previous = (Installation(nodes, environment, photographs[0]) for environment in ({}, release))
            for _ in range(rounds):
                fill_folder(folder, photographs, count)
                for name, contender in ({"edgecache": ours, PREVIOUS: previous} | scripts).items():
                    for figure, value in contender.index(folder).items():
                        samples[name, figure].append(value)
            fill_folder(folder, photographs, count)
            our_hit_s, previous_hit_s = ours.time_hits(folder), previous.time_hits(folder)
        finally:
            nodes.kill_all()
    medians = {key: median(values) for key, values in samples.items()}

    def compare(job, alternative, figure):
        return compare_times(job, medians["edgecache", figure], alternative, medians[alternative, figure])

    rows = [
        compare(f"Index {count} 12-megapixel JPEGs", PREVIOUS, "wall_s"),
        compare("The same, in CPU time", PREVIOUS, "cpu_s"),
        compare_times("An HTTP hit meanwhile, p95", our_hit_s, PREVIOUS, previous_hit_s),
    ]
    for name in scripts:
        rows.append(compare("Index them, without startup", name, "indexing_s"))
        rows.append(("Worst cosine", f"{cosines['edgecache']:.4f}", name, f"{cosines[name]:.4f}", ""))
    return rows
