"""Measures a node's daily disk writes, and how much of them --disk-admit second-use saves an SD card.

    python -m benchmarks.storage.disk_writes [--minutes 60]

A real node with the real disk tier runs on virtual time and sees one new image per second, with 196 × 768 features. In
the second row of each pair, a tenth of the images are requested again a minute later. Results are scaled to a day.
"""

from __future__ import annotations

import argparse
import asyncio
import logging

from edgecache.node.tiers.disk.disk_store import DiskStore
from edgecache.node.tiers.disk.executors import InlineExecutor
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import run

DISK_BYTES = 256 * 1024 * 1024
DAY_S = 86_400


async def _measure_written_bytes(seconds: int, repeat_every: int, *, spares_disk: bool) -> int:
    """Bytes written to the disk."""

    def disk(index: int) -> DiskStore:
        now = asyncio.get_running_loop().time
        store = DiskStore(
            MemoryDirectory,
            DISK_BYTES,
            threads=InlineExecutor(),
            entries_max=100_000,
            now=now,
        )
        store.start()
        return store

    encoder = ModeledEncoder(tokens=196, dim=768)
    async with Cluster(1, encoder=lambda index: encoder, disk=disk, spares_disk=spares_disk) as cluster:
        node = cluster.nodes[0]

        async def request(number: int) -> None:
            image = b"picture %d" % number
            await node.lookup.find_and_count(FeatureKey(digest_of(image), encoder.known.identity), image)

        for second in range(seconds):
            await request(second)
            if second >= 60 and repeat_every and second % repeat_every == 0:
                await request(second - 60)
            await asyncio.sleep(0.9)
        await node.store.flush()
        return node.status.counters()["tiers"]["disk"]["written_bytes"]


def main() -> None:
    """Read the command line, and measure."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.storage.disk_writes", description=__doc__)
    parser.add_argument("--minutes", type=int, default=60, help="of virtual time for each row (default: 60)")
    seconds = 60 * parser.parse_args().minutes
    logging.disable()
    for spares_disk in (False, True):
        for repeat_every in (0, 10):
            written = run(_measure_written_bytes(seconds, repeat_every, spares_disk=spares_disk))
            admit, label = (
                "second-use" if spares_disk else "always",
                "a tenth asked again" if repeat_every else "all new",
            )
            print(f"--disk-admit {admit:10}  {label:19}  {written * DAY_S / seconds / 1e9:6.2f} GB a day", flush=True)


if __name__ == "__main__":
    main()
