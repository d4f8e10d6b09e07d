"""Measures the hit ratio of repeated passes over more data than a node's disk holds, on virtual time.

    python -m benchmarks.epochs [--epochs N]

The tiers are the real ones, with the private node's proportions: the memory is a quarter of the disk. Each figure is
the lowest hit ratio of any pass after the first, divided by the fraction of the data that the disk budget could hold.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random

import numpy as np
from edgecache.node.daemon.private_node.eviction import limit_demotions
from edgecache.node.eviction.policies import POLICIES
from edgecache.node.tiers.disk.disk_store import DiskStore
from edgecache.node.tiers.disk.executors import InlineExecutor
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.tiers.restarts import demote_all
from edgecache.node.tiers.tiered_store import TieredStore
from edgecache.node.tiers.warm_start import warm_memory
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import run

from . import report

DISK_BYTES = 16 * 1024**2
RESULT = np.random.default_rng(0).standard_normal((16, 1024), np.float32)
CALL_S = 0.02
ENCODER = EncoderIdentity.declared("function:embed", "1+image")


class Cache:
    """The tiers of one node, whose disk survives `restart`."""

    def __init__(self, memory_bytes: int = DISK_BYTES // 4) -> None:
        self._directory, self._memory_bytes = MemoryDirectory(), memory_bytes
        self._store: TieredStore | None = None

    async def restart(self) -> None:
        await self.close()
        now = asyncio.get_running_loop().time
        disk = DiskStore(lambda: self._directory, DISK_BYTES, threads=InlineExecutor(), entries_max=100_000, now=now)
        disk.start()
        memory = MemoryStore(self._memory_bytes, POLICIES["predictive-lru-k"](self._memory_bytes))
        self._store = TieredStore(memory, disk=disk)
        limit_demotions(self._store)
        await warm_memory(self._store)

    async def run_epoch(self, images: list[int]) -> float:
        """Request each image, store those that miss, and return the hit ratio."""
        store, hits = self._store, 0
        assert store is not None
        for count, image in enumerate(images):
            key = FeatureKey(image.to_bytes(32, "big"), ENCODER)
            if store.get(key.packed) or await store.get_from_disk(key.packed):
                hits += 1
            else:
                store.put(payloads.encode(RESULT, key, exact=True), is_new=True)
            await asyncio.sleep(CALL_S)
            if count % round(1 / CALL_S) == 0:
                store.report_accesses()
        return hits / len(images)

    async def close(self) -> None:
        if self._store is not None:
            await demote_all(self._store, 5.0)
            await self._store.close()


async def measure(fraction: float, epochs: int, *, shuffles: bool, restarts: bool) -> list[float]:
    """Return the hit ratio of each pass after the first, if `fraction` of the data fits."""
    images, rng = list(range(round(DISK_BYTES / RESULT.nbytes / fraction))), random.Random(0)
    cache, ratios = Cache(), []
    for epoch in range(epochs):
        if restarts or not epoch:
            await cache.restart()
        if shuffles:
            rng.shuffle(images)
        ratios.append(await cache.run_epoch(images))
    await cache.close()
    return ratios[1:]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=6, help="passes over the data (default: %(default)s)")
    epochs, fractions, rows = parser.parse_args().epochs, (0.9, 0.67, 0.5, 0.25, 0.1), []
    for shuffles, restarts in itertools.product((False, True), repeat=2):
        row = [("Shuffled" if shuffles else "In order") + (", restarting after each" if restarts else "")]
        for fraction in fractions:
            ratios = run(measure(fraction, epochs, shuffles=shuffles, restarts=restarts))
            row.append(f"{min(ratios) / fraction:.2f}")
        rows.append(row)
    headings = "Passes", *(f"{fraction:.0%} fits" for fraction in fractions)
    print(report.Table("Lowest hit ratio, as a share of the fraction that fits", headings, rows).markdown())


if __name__ == "__main__":
    main()
