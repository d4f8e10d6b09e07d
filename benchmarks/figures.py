"""Measures the figures by encoder: the cost of counting a large store, and the error of the cluster's estimate.

python -m benchmarks.figures [--entries N]
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from pathlib import Path

import numpy as np
from edgecache.node.eviction.lru import LRU
from edgecache.node.monitoring.census import Census, count_distinct
from edgecache.node.monitoring.encoder_figures import EncoderReporter
from edgecache.node.monitoring.meter import RequestMeter
from edgecache.node.tiers.disk.disk_store import READS_MAX, DiskStore
from edgecache.node.tiers.disk.executors import ThreadedExecutor
from edgecache.node.tiers.disk.files import RealDirectory
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.tiers.tier import EntrySizes
from edgecache.node.tiers.tiered_store import TieredStore
from edgecache.node.validity.versions.versions import Versions
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of

from tests.factories import new_store

ENCODERS = [EncoderIdentity.declared(name, "1") for name in ("first", "second")]
TRIALS = 200


def entry(number: int) -> payloads.Payload:
    key = FeatureKey(digest_of(b"%d" % number), ENCODERS[number % len(ENCODERS)])
    return payloads.encode(np.ones((1, 8), np.float32), key, exact=True)


async def time_count(store: TieredStore, entries: int) -> str:
    registry = Versions(count_entries=store.count_of).registry
    for encoder in ENCODERS:
        registry.register(encoder)
    meter = RequestMeter(store.peek)
    reporter = EncoderReporter(store, registry, meter.savings, time.monotonic, meter.reuse)
    turns_s = []
    while True:
        reporting = asyncio.ensure_future(reporter.report())
        while not reporting.done():
            started = time.thread_time()
            await asyncio.sleep(0)
            turns_s.append(time.thread_time() - started)
        if (report := reporting.result()).counted_s_ago is not None:
            break
    assert sum(row.contents.entries for row in report.rows) == entries
    usual_ms, longest_ms = 1000 * np.quantile(turns_s, [0.9, 1])
    return f"{1000 * sum(turns_s):.0f} ms of CPU, steps of {usual_ms:.2f} ms (p90), longest {longest_ms:.1f} ms"


async def measure_counts(directory: Path, entries: int) -> None:
    disk = DiskStore(
        lambda: RealDirectory(directory), 8 << 30, threads=ThreadedExecutor(READS_MAX), entries_max=entries
    )
    disk.start()
    await disk.ready()
    store = new_store(MemoryStore(8 << 30, LRU()), disk=disk)
    for number in range(entries):
        assert disk.put((payload := entry(number)).key.packed, payload.data)
        await disk.wait_for_backlog()
    await disk.flush()
    for in_memory in (0, entries // 10, entries):
        for number in range(len(store.memory), in_memory):
            store.memory.put(entry(number))
        print(f"{entries:,} entries on disk, {in_memory:,} of them in memory: {await time_count(store, entries)}")
    await store.close()


def measure_estimates(nodes: int, entries: int = 20_000) -> None:
    """Place each entry on two nodes, and a fifth of the entries on half of the nodes as well."""
    rng, errors = np.random.default_rng(1), []
    for _ in range(TRIALS):
        digests = rng.integers(0, 2**64, (entries, 4), np.uint64)
        owners, is_popular = rng.integers(nodes, size=entries), rng.random(entries) < 0.2
        contents = []
        for node in range(nodes):
            held = digests[((node - owners) % nodes < 2) | (is_popular & (rng.random(entries) < 0.5))]
            census = Census(lambda _: "")
            census.add(EntrySizes(ENCODERS[0].digest, held, np.ones(len(held), np.uint32)), in_memory=False)
            contents.append(census.result()[""])
        errors.append(abs(count_distinct(contents).entries / entries - 1))
    print(f"{nodes} nodes: median error {np.median(errors):.1%}, largest of {TRIALS} trials {max(errors):.1%}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=1_000_000)
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(measure_counts(Path(directory), parser.parse_args().entries))
    for nodes in (3, 16):
        measure_estimates(nodes)


if __name__ == "__main__":
    main()
