"""Measures an `int8:` model on one thread, alternating with transformers and ONNX Runtime on the same pixels.

    python -m benchmarks.encoders.own_model [--model ID] [--count N] [--photos DIRECTORY]

Times are the CPU time of a forward pass. A node's peak RAM is the sum of its processes' peaks, which needs Linux.
"""

from __future__ import annotations

import argparse
import os
import re
import tempfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import psutil
from edgecache.encoder.hub.model import resolve_model
from edgecache.encoder.load import load
from edgecache.protocol.pooling import normalize

from benchmarks.encoders.miss import PHOTOS, TRANSFORMERS, load_baselines, make_jpegs, read_cpu_s, request_miss
from benchmarks.support.checks import check_features, run_in_turns
from benchmarks.support.report import compute_speedup
from tests.system.nodes import Nodes, until

INT8 = "**`int8:`**"
LOAD_TIMEOUT_S = 600


def read_peak_mb(process):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) * 1024 / 1e6


def measure_start(label, nodes, spec, file):
    node = nodes.start("--no-mdns", "--encoder", spec, "--encoder-threads", "1")
    until(lambda: "loaded, native" in node.log.read_text(), "the model has loaded", timeout_s=LOAD_TIMEOUT_S)
    request_miss(node, file)
    parent = psutil.Process(node.process.pid)
    processes = [parent, *parent.children()]
    peak_mb = sum(map(read_peak_mb, processes))
    print(f"{label}: {read_cpu_s(processes):.1f} s of CPU until the first feature, and a peak of {peak_mb:.0f} MB")
    node.terminate()


def compare_runtimes(model, encoder, files):
    source = SimpleNamespace(name=model.name.replace("/", "--"), repository=model.name, commit=model.version)
    preprocess, baselines = load_baselines(source, with_openvino=False)
    towers = {INT8: lambda pixels: encoder.run_tower(pixels[0]), **baselines}
    times_ms, outputs = run_in_turns(towers, list(map(preprocess, files)))
    check_features(np.stack(outputs[INT8]), np.stack(outputs[TRANSFORMERS]))
    print(f"{encoder.runtime}\n\n| {model.name} | CPU time | Factor | Mean token cosine | Worst token |")
    print("|---|--:|--:|--:|--:|")
    exact = normalize(np.stack(outputs[TRANSFORMERS]))
    for name, ms in times_ms.items():
        cosines = (normalize(np.stack(outputs[name])) * exact).sum(axis=-1)
        factor = compute_speedup(times_ms[INT8], ms)
        print(f"| {name} | {np.median(ms):,.0f} ms | {factor:.2f}× | {cosines.mean():.4f} | {cosines.min():.2f} |")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="google/vit-base-patch16-224", help="a hub model for 224 × 224 pixels")
    parser.add_argument("--count", type=int, default=12, help="number of timed images")
    parser.add_argument("--photos", type=Path, default=PHOTOS)
    options = parser.parse_args()
    model = resolve_model(options.model)
    spec = f"int8:{model.directory}"
    files = list(make_jpegs(options.photos, options.count))
    with tempfile.TemporaryDirectory() as scratch:
        os.environ["XDG_CACHE_HOME"] = scratch  # The first start must pack the weights.
        nodes = Nodes(Path(scratch))
        try:
            for label in ("First start", "Later start"):
                measure_start(label, nodes, spec, files[0])
        finally:
            nodes.kill_all()
        compare_runtimes(model, load(spec), files)


if __name__ == "__main__":
    main()
