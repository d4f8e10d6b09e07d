"""Measures a whole node per VGA cache miss, alternating with transformers, ONNX Runtime and OpenVINO on the same files.

    python -m benchmarks.encoders.miss [--preset siglip-base] [--count N] [--photos DIRECTORY]

A node's latency includes HTTP, decoding, inference and storing the entry. The baselines run in this process and only
decode and infer. Cosines compare what the caller receives with transformers' float32 model and image processor.
"""

from __future__ import annotations

import argparse
import io
import os
import tempfile
import time
import warnings
from collections import defaultdict
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import numpy as np
import psutil
from edgecache.encoder.load import load, load_reference
from edgecache.encoder.presets import PRESETS
from edgecache.encoder.runtimes import Runtime, open_graph
from edgecache.encoder.runtimes.processor import describe_arithmetic
from PIL import Image, ImageOps

from benchmarks.support.indexing_inputs import KEPT
from benchmarks.support.report import compute_speedup
from tests.system.nodes import Nodes

PHOTOS = Path(__file__).parents[2] / "docs/photos"
TRANSFORMERS, ONNX = "transformers float32", "ONNX Runtime dynamic INT8"
TORCH, HF = "Node, `hf:` forced onto torch", "Node, `hf:`"
PRESET, THREADED = "Node, preset", "Node, preset, 2 threads"


def load_on_torch():
    """The encoder factory of the baseline node."""
    return load_reference(os.environ["BENCH_SPEC"])


def make_jpegs(directory, count):
    photos = [
        Image.open(path).convert("RGB") for path in sorted(directory.iterdir()) if path.suffix in (".jpg", ".png")
    ]
    for index in range(count):
        crop = ImageOps.fit(photos[index % len(photos)], (640, 480), bleed=0.1 * index / count)
        crop.save(file := io.BytesIO(), "JPEG", quality=90)
        yield file.getvalue()


def load_baselines(preset, *, with_openvino=True):
    """Return transformers' image processor, and the model's forward pass on each of the other runtimes."""
    import onnxruntime
    import torch
    import transformers
    from onnxruntime.quantization import quantize_dynamic

    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    processor = transformers.AutoImageProcessor.from_pretrained(preset.repository, revision=preset.commit)
    model = transformers.AutoModel.from_pretrained(preset.repository, revision=preset.commit)

    class Tower(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.model = getattr(model, "vision_model", model)
            self.model.use_head = False  # SigLIP's pooling head does not affect the tokens.

        def forward(self, pixels):
            return self.model(pixel_values=pixels).last_hidden_state[0]

    def preprocess(file):
        return processor(Image.open(io.BytesIO(file)).convert("RGB"), return_tensors="pt")["pixel_values"].numpy()

    tower, folder = Tower().eval(), KEPT / f"{preset.name}-{preset.commit}-tokens-{onnxruntime.__version__}"
    exported, quantized, unfinished = folder / "float.onnx", folder / "int8.onnx", folder / "unfinished.onnx"
    if not quantized.exists():
        folder.mkdir(parents=True, exist_ok=True)
        with warnings.catch_warnings(action="ignore"):
            torch.onnx.export(tower, (torch.zeros(1, 3, 224, 224),), exported, input_names=["pixels"], dynamo=False)
        quantize_dynamic(exported, unfinished, op_types_to_quantize=["MatMul"], per_channel=True)
        unfinished.rename(quantized)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1

    def on_onnxruntime(path):
        session = onnxruntime.InferenceSession(path, options, ["CPUExecutionProvider"])
        return lambda pixels: session.run(None, {"pixels": pixels})[0]

    def on_openvino(is_bfloat16):
        graph = open_graph(Runtime.OPENVINO, exported.read_bytes(), threads=1, is_bfloat16=is_bfloat16)
        return lambda pixels: graph.run(pixels)[0]

    towers = {
        TRANSFORMERS: torch.inference_mode()(lambda pixels: tower(torch.from_numpy(pixels)).numpy()),
        "ONNX Runtime float32": on_onnxruntime(exported),
        ONNX: on_onnxruntime(quantized),
    }
    if not with_openvino:
        return preprocess, towers
    towers["OpenVINO float32"] = on_openvino(False)
    if "bf16" in describe_arithmetic():  # Other CPUs would only emulate it.
        towers["OpenVINO bfloat16"] = on_openvino(True)
    return preprocess, towers


def request_miss(node, file):
    # There is no client timeout, because the first request waits for the model to load.
    with closing(HTTPConnection(node.url.removeprefix("http://"))) as connection:
        connection.request("POST", "/v1/features", file)
        response = connection.getresponse()
        assert response.getheader("EdgeCache-Source") == "encoder", response.read(500)
        return np.load(io.BytesIO(response.read()))


def measure(preset, files, nodes):
    """Return each contender's latencies, CPU times and token cosines, and each node's RSS and startup time."""
    hf_spec = f"hf:{preset.repository}@{preset.commit}"
    preprocess, towers = load_baselines(preset)
    contenders = {name: lambda file, tower=tower: tower(preprocess(file)) for name, tower in towers.items()}
    for spec in (hf_spec, preset.name):
        load(spec)  # Leaves the packed weights on disk.
    warm_up, *files = files
    processes, results = {}, defaultdict(lambda: defaultdict(list))
    for name, encode in contenders.items():
        encode(warm_up)
        processes[name] = [psutil.Process()]
    specs = {
        TORCH: "module:benchmarks.encoders.miss:load_on_torch",
        HF: hf_spec,
        PRESET: preset.name,
        THREADED: preset.name,
    }
    for name, spec in specs.items():
        flags = ("--no-mdns", "--device", "cpu", "--encoder-threads", "2" if name == THREADED else "1")
        started = time.perf_counter()
        node = nodes.start("--encoder", spec, "--disk", "64MiB", *flags, environment={"BENCH_SPEC": hf_spec})
        contenders[name] = partial(request_miss, node)
        contenders[name](warm_up)
        results[name]["start_s"] = time.perf_counter() - started
        processes[name] = [parent := psutil.Process(node.process.pid), *parent.children()]
    for file in files:
        outputs = {}
        for name, encode in contenders.items():
            cpu_s, started = read_cpu_s(processes[name]), time.perf_counter()
            outputs[name] = encode(file)
            results[name]["ms"].append(1000 * (time.perf_counter() - started))
            results[name]["cpu_ms"].append(1000 * (read_cpu_s(processes[name]) - cpu_s))
            expected = outputs[TRANSFORMERS]
            actual = outputs[name][-len(expected) :]  # The SigLIP presets prepend their pooled output.
            norms = np.linalg.norm(actual, axis=1) * np.linalg.norm(expected, axis=1)
            results[name]["cosines"].extend((actual * expected).sum(axis=1) / norms)
    for name in specs:
        results[name]["rss_mb"] = sum(process.memory_info().rss for process in processes[name]) / 1e6
    return {name: results[name] for name in contenders}


def read_cpu_s(processes):
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def compare(results, baseline, name):
    return compute_speedup(results[name]["ms"], results[baseline]["ms"])


def print_report(preset, results):
    ms = {name: np.median(result["ms"]) for name, result in results.items()}
    columns = "Median latency | CPU time | Speedup | Mean token cosine | Tokens below 0.99 | RSS | First response"
    print(f"| {preset.name} | {columns} |\n|---|" + "--:|" * 7)
    for name, result in results.items():
        cosines = np.array(result["cosines"])
        footprint = f"{result['rss_mb']:.0f} MB | {result['start_s']:.1f} s" if "rss_mb" in result else "|"
        speedup = compare(results, TRANSFORMERS, name)
        print(
            f"| {name} | {ms[name]:.0f} ms | {np.mean(result['cpu_ms']):.0f} ms | {speedup:.2f}× | "
            f"{cosines.mean():.4f} | {np.mean(cosines < 0.99):.1%} | {footprint} |"
        )
    openvino = min((name for name in results if name.startswith("OpenVINO")), key=ms.get)
    print(
        f"\nThe preset is {compare(results, ONNX, PRESET):.2f}× as fast as ONNX Runtime INT8 and "
        f"{compare(results, openvino, PRESET):.2f}× as fast as {openvino}. Two threads are "
        f"{compare(results, PRESET, THREADED):.2f}× as fast as one. It starts "
        f"{results[TORCH]['start_s'] / results[PRESET]['start_s']:.1f}× as fast as a node on torch."
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preset", choices=PRESETS, default="dinov2-small")
    parser.add_argument("--count", type=int, default=18, help="number of timed images")
    parser.add_argument("--photos", type=Path, default=PHOTOS)
    options = parser.parse_args()
    preset = PRESETS[options.preset]
    with tempfile.TemporaryDirectory() as scratch:
        nodes = Nodes(Path(scratch))
        try:
            print_report(preset, measure(preset, make_jpegs(options.photos, options.count + 1), nodes))
        finally:
            nodes.kill_all()


if __name__ == "__main__":
    main()
