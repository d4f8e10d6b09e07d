"""Measures a real node's hit ratio under Zipf requests before and after a restart, and its disk usage.

    python -m benchmarks.storage.restart [--kill] [--seconds 60]
    python -m benchmarks.storage.restart --card [1KB 25KB 100KB] [--disk-mib 4096]

One client requests 151 KB features by digest in a closed loop, and puts them on a miss. `--kill` stops the node with
SIGKILL instead of SIGTERM. A hit is a response from memory or disk.

`--card` instead measures the boot of a full cache from an emulated SD card. It needs root and 5 GB in /var/tmp.
"""

from __future__ import annotations

import argparse
import bisect
import http.client
import itertools
import os
import random
import sys
import tempfile
import time
from collections import Counter
from hashlib import sha256
from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

from benchmarks.support.report import Table, seconds
from tests.system.nodes import Nodes, RunningNode

from .restart_card import SHAPES, measure_card

IMAGES = 3000
ZIPF = 0.9
MEMORY, DISK = "64MiB", "256MiB"
WARM_UP_REQUESTS = 20_000
PAYLOAD = "application/vnd.edgecache.payload"
ENCODER = EncoderIdentity.declared("bench", "1")
VALUES = np.random.default_rng(0).standard_normal((196, 768), np.float32)


class Workload:
    """Sends Zipf-distributed requests to one node over one connection."""

    def __init__(self) -> None:
        self._rng = random.Random(1)
        self._weights = list(itertools.accumulate(1 / rank**ZIPF for rank in range(1, IMAGES + 1)))

    def run(
        self, url: str, *, requests: int = sys.maxsize, duration_s: float = 1e9
    ) -> tuple[Counter[str], list[float]]:
        """Send requests, and return the response counts by source and the latencies."""
        split = urlsplit(url)
        connection = http.client.HTTPConnection(split.hostname or "", split.port, timeout=30)
        sources: Counter[str] = Counter()
        latencies_s: list[float] = []
        deadline = time.monotonic() + duration_s
        while sources.total() < requests and time.monotonic() < deadline:
            digest = sha256(b"%d" % bisect.bisect(self._weights, self._rng.random() * self._weights[-1])).digest()
            path = f"/v1/features/{digest.hex()}?encoder=bench&version=1"
            started = time.perf_counter()
            connection.request("GET", path, headers={"Accept": PAYLOAD})
            response = connection.getresponse()
            response.read()
            latencies_s.append(time.perf_counter() - started)
            sources[response.headers.get("EdgeCache-Source", "miss")] += 1
            if response.status == 404:
                VALUES[0, :8] = np.frombuffer(digest, "<f4").clip(-1, 1)
                body = bytes(payloads.encode(np.nan_to_num(VALUES), FeatureKey(digest, ENCODER)).data)
                connection.request("PUT", path, body, {"Content-Type": PAYLOAD})
                connection.getresponse().read()
        connection.close()
        return sources, latencies_s


def start_node(nodes: Nodes) -> RunningNode:
    """Start the node, always on the same data directory."""
    return nodes.start(
        *("--name", "bench", "--data-dir", str(nodes.directory / "node"), "--memory", MEMORY, "--disk", DISK),
        *("--no-mdns", "--no-encoder", "--peer-listen", "127.0.0.1:0"),
    )


def row(label: str, sources: Counter[str], latencies_s: list[float]) -> list[str]:
    total = sources.total()
    hits = sources["memory"] + sources["disk"]
    percentiles = np.percentile(latencies_s, [50, 99])
    return [
        label, f"{hits / total:.4f}", f"{sources['memory'] / total:.4f}", f"{sources['disk'] / total:.4f}",
        str(total), seconds(percentiles[0]), seconds(percentiles[1]),
    ]  # fmt: skip


def main() -> None:
    """Measure, and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.storage.restart", description=__doc__)
    parser.add_argument("--kill", action="store_true", help="SIGKILL instead of SIGTERM")
    parser.add_argument("--seconds", type=float, default=60.0, help="before and after (default: 60)")
    parser.add_argument("--card", nargs="*", choices=list(SHAPES), help="entry sizes on an SD card (default: all)")
    parser.add_argument("--disk-mib", type=int, default=4096, help="the cache on the card (default: 4096)")
    options = parser.parse_args()
    if options.card is not None:
        if os.geteuid() or not Path("/dev/fuse").exists():
            parser.error("--card needs root and /dev/fuse")
        if not 16 <= options.disk_mib <= 32_768:
            parser.error(f"--disk-mib is {options.disk_mib}; it must be between 16 and 32768")
        for size in options.card or SHAPES:
            measure_card(size, options.disk_mib * 1024**2)
        return
    if options.seconds < 2:
        parser.error(f"--seconds is {options.seconds:g}; the minimum is 2")
    workload = Workload()
    rows = []
    with tempfile.TemporaryDirectory() as temporary:
        nodes = Nodes(Path(temporary))
        try:
            node = start_node(nodes)
            workload.run(node.url, requests=WARM_UP_REQUESTS)
            rows.append(row("before", *workload.run(node.url, duration_s=options.seconds)))
            if options.kill:
                node.kill()
            else:
                node.terminate()
            started_at = time.monotonic()
            node = start_node(nodes)
            ready_s = time.monotonic() - started_at
            for label, duration_s in (
                ("the first second after", 1.0),
                (f"the next {options.seconds - 1:g} s", options.seconds - 1),
                ("10 s after that", 10.0),
            ):
                rows.append(row(label, *workload.run(node.url, duration_s=duration_s)))
            disk_bytes = sum(file.stat().st_blocks * 512 for file in (nodes.directory / "node/features").iterdir())
        finally:
            nodes.kill_all()
    signal_name = "SIGKILL" if options.kill else "SIGTERM"
    headings = ["", "hit ratio", "memory", "disk", "requests", "median", "p99"]
    title = (
        f"{IMAGES} images of 151 KB, Zipf {ZIPF}; {MEMORY} of memory, {DISK} of disk; "
        f"{signal_name}, ready in {ready_s:.1f} s"
    )
    print(Table(title, headings, rows).markdown())
    print(f"{disk_bytes / 1024**2:.1f} MiB on disk as `du` counts; load {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
