"""Compares the hit ratio of a node's memory and disk together with that of single caches of the same capacity.

    python -m benchmarks.storage.tiers FILE... [--requests 15000]

A real node on virtual time replays the start of each trace, with the sizes of `promotion.py`. Most entries in memory
are on disk too, so its capacity is the number of distinct entries that it holds at the end.
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
from edgecache.node.eviction.policies import POLICIES
from edgecache.simulations.consistency.numbered import numbered_key
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import run
from edgecache.simulations.policies import policies, traces

from benchmarks.support.report import Table
from tests.cluster import LocalCluster
from tests.node.tiers.disk.helpers import open_store

from .promotion import DISK_MEMORIES, ENTRY_BYTES, MEMORY_SHARE, replay

POLICY = "predictive-lru-k"
HEADINGS = "Trace", "Entries", "Memory and disk", "LRU", "Predictive LRU-K alone"


async def measure_node(images: list[int]) -> tuple[int, int]:
    """Return the hits of both tiers, and their capacity in entries."""
    distinct = set(images)
    memory_bytes = int(MEMORY_SHARE * len(distinct)) * ENTRY_BYTES
    policy = POLICIES[POLICY](memory_bytes)
    async with LocalCluster() as cluster:
        disk = await open_store(MemoryDirectory(), DISK_MEMORIES * memory_bytes)
        node = await cluster.start(encoder=None, disk=disk, memory_bytes=memory_bytes, policy=policy)
        hits = await replay(node, images)
        return hits.total(), sum(numbered_key(image).packed in node.store for image in distinct)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("traces", type=Path, nargs="+")
    parser.add_argument("--requests", type=int, default=15_000, help="how many to take from the start of each trace")
    options = parser.parse_args()
    rows = []
    ratios = []
    for whole in map(traces.read, options.traces):
        trace = replace(whole, keys=whole.keys[: options.requests], sizes=[1] * len(whole.sizes))
        node_hits, capacity = run(measure_node(trace.keys))
        lru_hits, _ = policies.replay(trace, "lru", capacity)
        policy_hits, _ = policies.replay(trace, POLICY, capacity)
        ratios.append(np.array([node_hits, lru_hits, policy_hits]) / len(trace.keys))
        rows.append([trace.name, f"{capacity:,}", *(f"{ratio:.3f}" for ratio in ratios[-1])])
        print(*rows[-1], file=sys.stderr)
    rows.append(["Mean", "", *(f"{ratio:.3f}" for ratio in np.mean(ratios, axis=0))])
    print(Table("Hit ratios", HEADINGS, rows).markdown())


if __name__ == "__main__":
    main()
