"""Measures how quickly a cluster restores its replicas after a node dies, and what that costs other requests.

    python -m benchmarks.cluster.repair [FIGURE ...]

`rate` kills one of three real nodes on loopback. `latency` runs on the simulated network in virtual time, and gives the
same results on every machine.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import random
import signal
import time
import urllib.request
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import permutations
from typing import Any

import edgecache
import numpy as np
from edgecache.protocol.keys import digest_of
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.modeled import FeatureModel
from edgecache.simulations.machines.virtual_time import run

from benchmarks.support import report, servers
from benchmarks.support.servers import Server

from . import cost

DIM = 768
LOADS = ((1, 20_000), (196, 1_000))  # Tokens per entry, and entries.
REPAIR_TIMEOUT_S = 300.0
POLL_S = 0.02
FETCH_GAP_S = 0.01


def _get(node: Server, path: str) -> Any:
    with urllib.request.urlopen("http://{}:{}{}".format(*node.http, path)) as response:
        return json.load(response)


def _quantiles(seconds: Sequence[float]) -> str:
    return " / ".join(f"{1000 * each:.1f}" for each in np.quantile(seconds, [0.5, 0.95]))


def _measure_rate(tokens: int, count: int) -> list[str]:
    """Return a table row. The time runs from the first restored replica to the last."""
    array = np.random.default_rng(0).standard_normal((tokens, DIM), np.float32)
    with cost.cluster(3) as (victim, *survivors):
        for node in survivors:
            os.sched_setaffinity(node.pid, servers.CORES)
        with edgecache.SyncClient("http://{}:{}".format(*victim.http), encoder="mine", version="1") as cache:
            cache.put_many((digest_of(b"%d" % number), array) for number in range(count))
        time.sleep(2.0)
        os.kill(victim.pid, signal.SIGKILL)
        deadline = time.monotonic() + REPAIR_TIMEOUT_S
        idle_s: list[float] = []
        busy_s: list[float] = []

        def poll(latencies_s: list[float]) -> list[Any]:
            if time.monotonic() > deadline:
                raise TimeoutError(f"the replicas were not restored within {REPAIR_TIMEOUT_S:.0f} s")
            time.sleep(POLL_S)
            began = time.perf_counter()
            stats = [_get(node, "/v1/stats") for node in survivors]
            latencies_s.append((time.perf_counter() - began) / len(survivors))
            return stats

        first = poll(idle_s)
        while not any(each["moved"] for each in first):
            first = poll(idle_s)
        started, last = time.monotonic(), poll(busy_s)
        while sum(each["items"] for each in last) < 2 * count:
            last = poll(busy_s)
        elapsed_s = time.monotonic() - started
    nbytes, moved = (sum(b[name] - a[name] for a, b in zip(first, last, strict=True)) for name in ("bytes_in", "moved"))
    rates = f"{nbytes / elapsed_s / 1e6:.1f}", f"{moved / elapsed_s:,.0f}"
    return [f"{tokens} × {DIM}", *rates, _quantiles(idle_s), _quantiles(busy_s)]


def rate() -> None:
    """Print the repair rate of real nodes, and the latency of GET /v1/stats on them."""
    header = ["Entries", "MB/s", "Entries/s", "Request before", "Request during repair"]
    rows = [_measure_rate(*load) for load in LOADS]
    print(report.Table("Repair on loopback (latency: p50 / p95 in ms)", header, rows).markdown())


@dataclass(frozen=True, slots=True)
class Repair:
    """The rate of a simulated repair, and the latencies of peer hits before and during it."""

    bytes_per_s: float
    idle_s: list[float]
    busy_s: list[float]


async def simulate(link: str, size: int, tokens: int, count: int, idle_s: float = 15.0) -> Repair:
    """Crash one of `size` nodes that hold `count` entries, while the others fetch a small entry from each other."""
    model, small, rng = FeatureModel(tokens, DIM), FeatureModel(16, DIM, name="small"), random.Random(0)
    now = asyncio.get_running_loop().time
    async with Cluster(size, memory_bytes=2**29, encoder=lambda index: None, link=lambda index: LINKS[link]) as cluster:
        await cluster.wait_until(lambda: all(node.rebalancer.is_done for node in cluster.nodes))
        nodes, (_, *survivors) = {node.id: node for node in cluster.nodes}, cluster.nodes
        for number in range(count):
            payload = model.pack(model.placeholder, model.key(digest_of(b"%d" % number)))
            for holder in survivors[0].ring().holders(payload.key.packed):
                nodes[holder].store.put(payload)
        probe = small.pack(small.placeholder, small.key(digest_of(b"")))
        for node in survivors:
            node.store.put(probe)
        for reader, holder in permutations(survivors, 2):  # Open the connections before the measurement.
            await reader.peers.get(holder.id, probe.key.packed, 5.0)

        async def fetch_while(condition: Callable[[], bool]) -> list[float]:
            latencies_s = []
            while condition():
                await asyncio.sleep(rng.expovariate(1 / FETCH_GAP_S))
                (reader, holder), began = rng.sample(survivors, 2), now()
                assert await reader.peers.get(holder.id, probe.key.packed, 5.0)
                latencies_s.append(now() - began)
            return latencies_s

        until = now() + idle_s
        before_s = await fetch_while(lambda: now() < until)
        await cluster.crash(0)
        await cluster.wait_until(lambda: any(node.stats.moved for node in survivors), 60.0)
        started, before = now(), sum(node.stats.moved for node in survivors)
        busy_s = await fetch_while(lambda: not all(node.rebalancer.is_done for node in survivors))
        moved = sum(node.stats.moved for node in survivors) - before
        return Repair(moved * payload.nbytes / (now() - started), before_s, busy_s)


def latency() -> None:
    """Print the repair rate on simulated links, and the latency of a peer hit of 12 KB."""
    rows = []
    for link, size, tokens, count in (
        ("lan", 3, 196, 1000), ("wifi", 3, 196, 400), ("wifi", 8, 196, 1000), ("wifi", 16, 196, 2000),
        ("wifi", 8, 1, 20_000),
    ):  # fmt: skip
        repair = run(simulate(link, size, tokens, count))
        cells = f"{repair.bytes_per_s / 1e6:.1f}", _quantiles(repair.idle_s), _quantiles(repair.busy_s)
        rows.append([link, str(size), f"{tokens} × {DIM}", *cells])
    header = ["Link", "Nodes", "Entries", "MB/s", "Peer hit before", "Peer hit during repair"]
    print(report.Table("Simulated repair (latency: p50 / p95 in ms)", header, rows).markdown())


FIGURES = {"rate": rate, "latency": latency}


def main() -> None:
    """Read the command line, measure and print the tables."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cluster.repair", description=__doc__)
    parser.add_argument("figures", nargs="*", metavar="FIGURE", help=f"{', '.join(FIGURES)} (default: all)")
    options = parser.parse_args()
    if unknown := set(options.figures) - set(FIGURES):
        parser.error(f"no figure {min(unknown)!r}; choose from {', '.join(FIGURES)}")
    logging.disable()
    print(report.provenance(parser.prog, time.strftime("%Y-%m-%d", time.gmtime()), {}))
    for name in options.figures or FIGURES:
        FIGURES[name]()


if __name__ == "__main__":
    main()
