"""Measures the latency of a node's first image, and the cost of loading the encoder before it arrives.

    python -m benchmarks.first_encode [--rounds 5] [--nodes 3] [--delay 1 0]

A node starts loading its encoder one second after it listens, so that members discover each other first. This compares
that delay with loading immediately, by the latency of an image that arrives some time after the ready line and by the
time that simultaneously started nodes take to converge. It uses real processes, mDNS on loopback and the bundled
encoder.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from edgecache.node.encoders import manager as known_encoders

PHOTOS = sorted((Path(__file__).parents[1] / "docs" / "photos").glob("*.jpg"))
ARRIVAL_DELAYS_S = (0.0, 1.0, 10.0)
DISCOVERY_TIMEOUT_S = 60.0


@contextlib.contextmanager
def nodes(count: int, delay_s: float) -> Iterator[tuple[list[str], float]]:
    """Start `count` nodes concurrently. Once all are ready, yield their URLs and the start time."""
    script = (
        "from edgecache.node import cli, encoders as known_encoders\n"
        f"known_encoders.ENCODER_DELAY_S = {delay_s}\n"
        "raise SystemExit(cli.node_main())"
    )
    cluster = secrets.token_hex(8)
    with contextlib.ExitStack() as stack:
        started = time.perf_counter()
        processes = []
        for number in range(count):
            directory = stack.enter_context(tempfile.TemporaryDirectory())
            flags = ["--name", f"node-{number}", "--cluster", cluster, "--data-dir", directory]
            flags += ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"]
            process = subprocess.Popen(
                [sys.executable, "-c", script, *flags], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
            )
            stack.callback(process.wait)
            stack.callback(process.terminate)
            processes.append(process)
        lines = [process.stdout.readline() for process in processes if process.stdout is not None]
        yield [line.split(" at ")[1].split()[0] for line in lines], started


def encode_ms(url: str, photo: Path) -> float:
    """Return the latency of encoding one photograph."""
    started = time.perf_counter()
    request = urllib.request.Request(f"{url}/v1/features", photo.read_bytes(), {"Content-Type": "image/jpeg"})
    urllib.request.urlopen(request).read()
    return 1000 * (time.perf_counter() - started)


def first_encodes_ms(delay_s: float, arrival_s: float) -> tuple[float, float]:
    """Return the latency of the first image, and the median of the next four."""
    with nodes(1, delay_s) as ([url], _):
        time.sleep(arrival_s)
        first, *others = [encode_ms(url, photo) for photo in PHOTOS[:5]]
    return first, statistics.median(others)


def discovery_s(count: int, delay_s: float) -> float:
    """Return the time from starting the nodes until each knows all the others."""
    with nodes(count, delay_s) as (urls, started):
        while not all(_alive(url) == count for url in urls):
            assert time.perf_counter() - started < DISCOVERY_TIMEOUT_S, "the nodes did not discover each other"
            time.sleep(0.02)
        return time.perf_counter() - started


def _alive(url: str) -> int:
    members = json.load(urllib.request.urlopen(f"{url}/v1/cluster"))["members"]
    return sum(member["state"] == "alive" for member in members)


def main() -> None:
    """Print both, as medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--delay", type=float, nargs="*", default=[known_encoders.ENCODER_DELAY_S, 0.0], metavar="S")
    options = parser.parse_args()
    for delay_s in options.delay:
        print(f"loaded {delay_s:g} s after it listens")
        for arrival_s in ARRIVAL_DELAYS_S:
            rounds = [first_encodes_ms(delay_s, arrival_s) for _ in range(options.rounds)]
            first, later = (statistics.median(column) for column in zip(*rounds, strict=True))
            print(f"  an image {arrival_s:g} s after the ready line: {first:.0f} ms, the next {later:.0f} ms")
        converged_s = statistics.median(discovery_s(options.nodes, delay_s) for _ in range(options.rounds))
        print(f"  {options.nodes} nodes have met {converged_s:.2f} s after their start")


if __name__ == "__main__":
    main()
