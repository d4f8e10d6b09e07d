"""Measures the CPU time up to a first result after a restart, for a VLM's tower and for a node's encoder.

    python -m benchmarks.starts [--rounds N]

A first, untimed start fills the user's cache directory. Everything runs on one thread, and each figure is a median.
"""

from __future__ import annotations

import argparse
import multiprocessing
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import median

import edgecache
from edgecache.compat import file_sha256
from edgecache.encoder.hub.preset_download import fetch_preset
from edgecache.encoder.presets import PRESETS

from tests.system.nodes import Nodes, photo

from . import report, servers

VLM, PRESET = "HuggingFaceTB/SmolVLM-256M-Instruct", "siglip2-base"
HEADINGS = ("Job", "edgecache", "Compared with", "Its time", "Ratio")


def call_tower(seed: int, url: str | None) -> float:
    """Load the model, and return the CPU time of its tower's first call, on a new tile."""
    import torch
    import transformers

    torch.set_num_threads(1)
    model = transformers.AutoModelForImageTextToText.from_pretrained(VLM, dtype="float32")
    pixels = torch.rand((1, 1, 3, 512, 512), generator=torch.Generator().manual_seed(seed))
    if url is not None:
        model = edgecache.cached(model, client=edgecache.SyncClient(url), runtime="native")
    started = time.process_time()
    with torch.no_grad():
        model.model.get_image_features(pixels, pixels[:, :, 0] < 2)
    elapsed_s = time.process_time() - started
    assert url is None or edgecache.cache_info(model).native_misses == 1
    return elapsed_s


def call_in_new_process(seed: int, url: str | None = None) -> float:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(call_tower, seed, url).result()


def start_worker(nodes: Nodes, seed: int) -> float:
    """Start a node, encode one image, and return the CPU time of its worker."""
    node = nodes.start("--no-mdns", "--encoder", f"{PRESET}?output=pooled", "--encoder-threads", "1")
    with edgecache.SyncClient(node.url, timeout_s=600) as client:
        client.encode(photo(seed))
    tasks = Path(f"/proc/{node.process.pid}/task")
    workers = [int(pid) for path in tasks.glob("*/children") for pid in path.read_text().split()]
    elapsed_s = sum(time.clock_gettime(~pid << 3 | 2) for pid in workers)  # As in clock_getcpuclockid(3).
    node.terminate()
    return elapsed_s


def hash_checkpoint(path: Path) -> float:
    started = time.process_time()
    with path.open("rb") as file:
        file_sha256(file)
    return time.process_time() - started


def summarize(job: str, rival: str, pairs: list[tuple[float, float]]) -> tuple[str, ...]:
    ours, theirs = map(median, zip(*pairs, strict=True))
    return job, report.seconds(ours), rival, report.seconds(theirs), f"{ours / theirs:.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.starts", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    seeds = range(1, parser.parse_args().rounds + 1)
    with servers.node("--disk", "0") as node:
        call_in_new_process(0, url := "http://{}:{}".format(*node.http))
        towers = [(call_in_new_process(seed, url), call_in_new_process(seed)) for seed in seeds]
    checkpoint = fetch_preset(PRESETS[PRESET]) / "model.safetensors"
    with tempfile.TemporaryDirectory() as folder:
        nodes = Nodes(Path(folder))
        try:
            start_worker(nodes, 0)
            workers = [(start_worker(nodes, seed), hash_checkpoint(checkpoint)) for seed in seeds]
        finally:
            nodes.kill_all()
    rows = [
        summarize("First native call of SmolVLM's tower, one tile", "transformers", towers),
        summarize(f"First image of a `{PRESET}` worker", "One SHA-256 of its checkpoint", workers),
    ]
    print(report.provenance(parser.prog, time.strftime("%Y-%m-%d", time.gmtime()), {}))
    print(report.Table("CPU time after a restart", HEADINGS, rows).markdown())


if __name__ == "__main__":
    main()
