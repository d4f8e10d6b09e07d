"""Measures how much a node writes to its disk in a day, and how much of that --disk-admit second-use spares an SD card.

    python -m benchmarks.disk_writes [--minutes 60]

A real node on virtual time, with the real disk tier, sees a new picture each second, of 196 × 768 features. In the
second row of each a tenth of them is asked for again a minute later. The figures are scaled to a day.
"""

from __future__ import annotations

import argparse
import asyncio
import logging

from edgecache.node.store.disk.disk_store import DiskStore
from edgecache.node.store.disk.executors import InlineExecutor
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import run

DISK_BYTES = 256 * 1024 * 1024
DAY_S = 86_400


async def _written(seconds: int, again_every: int, *, spares_disk: bool) -> int:
    """Bytes written to the disk."""

    def disk(index: int) -> DiskStore:
        now = asyncio.get_running_loop().time
        made = DiskStore(
            MemoryDirectory,
            DISK_BYTES,
            threads=InlineExecutor(),
            entries_max=100_000,
            now=now,
        )
        made.start()
        return made

    encoder = ModeledEncoder(tokens=196, dim=768)
    async with Cluster(1, encoder=lambda index: encoder, disk=disk, spares_disk=spares_disk) as cluster:
        node = cluster.nodes[0]

        async def ask(number: int) -> None:
            image = b"picture %d" % number
            await node.lookup.get(FeatureKey(digest_of(image), encoder.known.identity), image)

        for second in range(seconds):
            await ask(second)
            if second >= 60 and again_every and second % again_every == 0:
                await ask(second - 60)
            await asyncio.sleep(0.9)
        await node.store.flush()
        return node.counters()["tiers"]["disk"]["written_bytes"]


def main() -> None:
    """Read the command line, and measure."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.disk_writes", description=__doc__)
    parser.add_argument("--minutes", type=int, default=60, help="of virtual time for each row (default: 60)")
    seconds = 60 * parser.parse_args().minutes
    logging.disable()
    for spares_disk in (False, True):
        for again_every in (0, 10):
            written = run(_written(seconds, again_every, spares_disk=spares_disk))
            admit, what = "second-use" if spares_disk else "always", "a tenth asked again" if again_every else "all new"
            print(f"--disk-admit {admit:10}  {what:19}  {written * DAY_S / seconds / 1e9:6.2f} GB a day", flush=True)


if __name__ == "__main__":
    main()
