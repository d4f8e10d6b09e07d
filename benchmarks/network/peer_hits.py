"""Measures the CPU time that a real encoder spends on an image whose features then arrive from a peer. This needs root.

    python -m benchmarks.network.peer_hits [--encoders SPEC ...] [--count N] [--bin DIR]

Two nodes with one inference thread each share an emulated link. One gets VGA photographs, of which the other holds
every second one. `onnx` stands for a float32 export of dinov2-small. Use an idle machine, because an encoder that has
to share its core gets less far before the features arrive.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import mean

import psutil
from edgecache.encoder.presets import PRESETS
from huggingface_hub import constants

from benchmarks.encoders.miss import PHOTOS, make_jpegs
from benchmarks.support.indexing_inputs import KEPT
from benchmarks.support.report import Table, processor, seconds

from .radio import SETTLE_S
from .radio_lab import BIN, CHANNELS, WARMUP_ENCODES, Lab, Response, wait_until

READER = 1
HOLDER = 2
LINKS = "cable", "home"
IDLE_S = 0.1  # A worker that uses no CPU time for this long has stopped.
HEADINGS = "Encoder", "Link", "Peer hits", "Latency of a hit", "CPU per encode", "CPU per hit", "Share"


def export_onnx() -> str:
    """Return the spec of the exported model, which is kept for later runs."""
    path = KEPT / "peer-hits-dinov2-small.onnx"
    if not path.exists():
        KEPT.mkdir(parents=True, exist_ok=True)
        options = ["--encoder", "hf:facebook/dinov2-small", "--precision", "float32", "--out", str(path)]
        subprocess.run([BIN / "edgecache-encoder", "export", *options], check=True, stdout=subprocess.DEVNULL)
    return f"onnx:{path}"


def encode_locally(lab: Lab, device: int, image: bytes) -> bool:
    """Encode `image` without replicating its features, and return whether that succeeded."""
    return lab.request(device, "POST", "/v1/features?source=local", image).result().status == 200


def start_nodes(lab: Lab, spec: str, images: Iterator[bytes], warmup_count: int = WARMUP_ENCODES) -> None:
    """Start both nodes, and wait until they have timed their models and finished rebalancing."""
    for device in lab.devices:
        lab.start_node(device, "--delegate", "never", encoder=spec)
    assert wait_until(lab.has_converged), (lab.directory / f"log{READER}").read_text()
    time.sleep(SETTLE_S)
    first = next(images)
    assert wait_until(lambda: all(encode_locally(lab, device, first) for device in lab.devices)), f"{spec} did not load"
    for _ in range(warmup_count):
        assert lab.encode(READER, next(images)).status == 200


def measure_request(lab: Lab, image: bytes) -> tuple[Response, float]:
    """Return the reader's response, and the CPU time of its worker, including any that it uses after the response."""
    (worker,) = psutil.Process(lab.nodes[READER].pid).children()

    def read_cpu_s() -> float:
        times = worker.cpu_times()
        return float(times.user + times.system)

    before_s = read_cpu_s()
    response = lab.encode(READER, image)
    assert response.status == 200, response
    while True:
        after_s = read_cpu_s()
        time.sleep(IDLE_S)
        if read_cpu_s() == after_s:
            return response, after_s - before_s


def measure_link(lab: Lab, images: Iterator[bytes], count: int) -> list[str]:
    encodes_s: list[float] = []
    hits_s: list[float] = []
    latencies_s: list[float] = []
    for _ in range(count):
        response, cpu_s = measure_request(lab, next(images))
        assert response.source == "encoder", response.source
        encodes_s.append(cpu_s)
        image = next(images)
        assert encode_locally(lab, HOLDER, image)  # Any earlier, and a repair would copy it to the reader.
        response, cpu_s = measure_request(lab, image)
        if response.source == "peer":
            hits_s.append(cpu_s)
            latencies_s.append(response.seconds)
    hits = f"{len(hits_s)} of {count}"
    encode_s = mean(encodes_s)
    if not hits_s:
        return [hits, "", seconds(encode_s), "", ""]
    hit_s = mean(hits_s)
    return [hits, seconds(mean(latencies_s)), seconds(encode_s), f"{hit_s * 1000:.0f} ms", f"{hit_s / encode_s:.0%}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--encoders", nargs="+", default=["dinov2-small", "siglip2-base", "onnx"], metavar="SPEC")
    parser.add_argument("--count", type=int, default=12, help="held images per encoder and link")
    parser.add_argument("--bin", type=Path, default=BIN, help="the installation that the devices use")
    options = parser.parse_args()
    os.environ["HF_HUB_CACHE"] = constants.HF_HUB_CACHE  # The devices have another home, and no route to the Hub.
    rows = []
    for name in options.encoders:
        spec = export_onnx() if name == "onnx" else name
        if spec in PRESETS:
            subprocess.run([BIN / "edgecache-encoder", "download", spec], check=True, stdout=subprocess.DEVNULL)
        images = make_jpegs(PHOTOS, 1 + WARMUP_ENCODES + 2 * options.count * len(LINKS))
        with Lab(CHANNELS[LINKS[0]], devices=2, bins=[options.bin.absolute()]) as lab:
            start_nodes(lab, spec, images)
            for link in LINKS:
                lab.set_channel(CHANNELS[link])
                rows.append([name, link, *measure_link(lab, images, options.count)])
    print(Table(f"Peer hits, on {processor()}", HEADINGS, rows).markdown())


if __name__ == "__main__":
    main()
