"""Measures the memory and CPU cost of a full tombstone table: python -m benchmarks.storage.tombstones"""

import asyncio
import random
import resource
import tempfile
import time
from functools import partial
from pathlib import Path

from edgecache.node.ordering.age_limit import AgeLimit
from edgecache.node.ordering.trimmer import TOMBSTONES_MAX
from edgecache.node.ordering.write_log import WriteLog
from edgecache.node.ordering.write_order import WriteOrder
from edgecache.node.tiers.disk.executors import ThreadedExecutor
from edgecache.node.tiers.disk.files import RealDirectory, disk_usage_bytes

COUNT = 1_000_000


def opened(path):
    order, log = (
        WriteOrder(random.Random(), is_in_minority=lambda: False, has_cloud=False, uptime=float),
        WriteLog(partial(RealDirectory, path), ThreadedExecutor(1)),
    )
    log.open(order, AgeLimit(None))
    return order, log


async def write(order, log, count):
    for number in range(count):
        order.apply(order.issue([random.randbytes(32) + bytes(32)], time.time()))
        if number % 1000 == 999 and log.is_due(asyncio.get_running_loop().time()):
            await log.save(partial(asyncio.sleep, 0, True))


def peak_mb():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6


async def main(path):
    order, log = opened(path)
    before_mb, started = peak_mb(), time.perf_counter()
    await write(order, log, COUNT)
    print(f"{COUNT:,} logged writes: {1e6 * (time.perf_counter() - started) / COUNT:.0f} µs each")
    print(f"peak memory: +{peak_mb() - before_mb:.0f} MB, files: {disk_usage_bytes(path) / 1e6:.0f} MB")
    started = time.perf_counter()
    for _ in range(10_000):
        order.stamp_of_packed(random.randbytes(32) + bytes(32))
    print(f"lookup: {100 * (time.perf_counter() - started):.1f} µs")
    await log.close()
    started = time.perf_counter()
    order, log = opened(path)
    print(f"loading {len(order.tombstones):,}: {time.perf_counter() - started:.2f} s")
    await write(order, log, TOMBSTONES_MAX - COUNT + 1)
    longest_s, started = 0.0, time.perf_counter()
    for _ in order.trimmer.trim():
        longest_s, started = max(longest_s, time.perf_counter() - started), time.perf_counter()
    print(f"overflow: {len(order.tombstones):,} remain, longest pause {1000 * longest_s:.0f} ms")
    await log.close()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(main(Path(directory)))
