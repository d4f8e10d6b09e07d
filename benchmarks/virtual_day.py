"""Checks for leaks by counting Python objects and RSS over a virtual day.

    python -m benchmarks.virtual_day [--hours 24]

Three real nodes with 1 MiB of memory each run in one process, with more features than fit. The load is a request every
two seconds, with deletes and invalidations, and one node is killed and restarted every hour. mixed_load.py does the
same with real processes.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import random
from hashlib import sha256
from pathlib import Path

import numpy as np
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.virtual_time import run


def _resident_mib() -> float:
    status = Path("/proc/self/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0]) / 1024


async def _day(hours: int) -> None:
    rng, version = random.Random(1), 1
    async with Cluster(3, encoder=lambda index: None, memory_bytes=1024 * 1024) as cluster:
        for hour in range(hours):
            for _ in range(1800):
                await asyncio.sleep(2)
                node = rng.choice(cluster.nodes)
                number = min(int(rng.paretovariate(0.5)), 20_000)
                key = FeatureKey(sha256(b"%d" % number).digest(), EncoderIdentity.declared("mine", str(version)))
                if rng.random() < 0.0005:
                    version += 1
                    await node.invalidator.invalidate("mine", str(version))
                elif rng.random() < 0.02:
                    await node.writes.delete([key.digest])
                elif await node.lookup.get(key) is None:
                    array = np.random.default_rng(number).standard_normal((4, 256), dtype=np.float32)
                    await node.writes.put(payloads.encode(array, key))
            index = rng.randrange(3)
            await cluster.crash(index)
            await asyncio.sleep(5)
            await cluster.restart(index)
            gc.collect()
            stored = sum(len(node.store.memory) for node in cluster.nodes)
            objects = len(gc.get_objects())
            print(f"hour {hour + 1}: {objects} objects, {_resident_mib():.1f} MiB, {stored} held", flush=True)


def main() -> None:
    """Read the command line, and measure."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.virtual_day", description=__doc__)
    parser.add_argument("--hours", type=int, default=24, help="how long (default: 24)")
    options = parser.parse_args()
    logging.disable()
    run(_day(options.hours))


if __name__ == "__main__":
    main()
