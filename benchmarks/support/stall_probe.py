"""Runs a node with a timer that records the longest gap between two turns of its event loop.

A file holds two doubles: the longest gap in wall time and in the loop thread's CPU time. Another process may read and
reset them.
"""

import asyncio
import mmap
import time
from pathlib import Path

from edgecache.node import cli
from edgecache.node.node import Node

INTERVAL_S = 0.002


def map_gaps(path: Path) -> "memoryview[float]":
    with path.open("a+b") as file:
        file.truncate(16)
        return memoryview(mmap.mmap(file.fileno(), 16)).cast("d")


def build_program(path: Path) -> str:
    """Return the code for `python -c` that runs a node and records its gaps in `path`."""
    return f"from benchmarks.support.stall_probe import run_node; raise SystemExit(run_node({str(path)!r}))"


def run_node(path: str) -> int:
    gaps, start = map_gaps(Path(path)), Node.start

    def tick(last_wall_s: float, last_cpu_s: float) -> None:
        wall_s, cpu_s = time.monotonic(), time.thread_time()
        gaps[0], gaps[1] = max(gaps[0], wall_s - last_wall_s), max(gaps[1], cpu_s - last_cpu_s)
        asyncio.get_running_loop().call_later(INTERVAL_S, tick, wall_s, cpu_s)

    async def start_with_timer(self: Node) -> None:
        await start(self)
        tick(time.monotonic(), time.thread_time())

    Node.start = start_with_timer  # type: ignore[method-assign]
    return cli.node_main()
