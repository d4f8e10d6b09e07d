"""Times similarity search over a disk tier against an exact numpy scan, in CPU time.

    python -m benchmarks.search.similar [COUNT ...]

The entries are blends of random vectors. `similar_recall.py` measures recall on the embeddings of real models.
"""

from __future__ import annotations

import os

os.environ["OMP_NUM_THREADS"] = "1"  # Spinning BLAS threads would inflate the baseline's CPU time.

import argparse
import asyncio
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import numpy as np
from edgecache.common.resources import tune_allocator
from edgecache.node.eviction.lru import LRU
from edgecache.node.search.index import SimilarityIndex
from edgecache.node.tiers.disk.disk_store import READS_MAX, DiskStore
from edgecache.node.tiers.disk.executors import ThreadedExecutor
from edgecache.node.tiers.disk.files import RealDirectory
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.tiers.tiered_store import TieredStore
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, SearchableKey, digest_of

from tests.factories import new_store

from .similar_recall import K, Vectors, blend

ENCODER = EncoderIdentity.declared("bench", "1")
DIM, QUERIES = 768, 9


def key(row: int) -> SearchableKey:
    return SearchableKey(digest_of(b"%d" % row), ENCODER)


async def fill(directory: Path, vectors: Vectors) -> TieredStore:
    disk = DiskStore(
        lambda: RealDirectory(directory), 4 << 30, threads=ThreadedExecutor(READS_MAX), entries_max=2 * len(vectors)
    )
    disk.start()
    await disk.ready()
    for row, vector in enumerate(vectors):
        payload = payloads.encode(vector[None], key(row), codec=payloads.Codec.FLOAT16)
        assert disk.put(payload.key.packed, payload.data)
        if row % 4096 == 0:
            await disk.flush()
    await disk.flush()
    return new_store(MemoryStore(256 << 20, LRU()), disk=disk)


async def time_search(index: SimilarityIndex, query: Vectors) -> tuple[float, float, set[bytes]]:
    """Return a search's CPU time, its longest turn of the event loop and its matches."""
    started, stall_s = time.process_time(), 0.0
    search = asyncio.ensure_future(index.search(key(-1).packed, query, K, wait_s=3600))
    while not search.done():
        turn = time.thread_time()
        await asyncio.sleep(0)
        stall_s = max(stall_s, time.thread_time() - turn)
    assert not search.result().unread
    return time.process_time() - started, stall_s, {digest for digest, _ in search.result().found}


async def measure(directory: Path, count: int) -> None:
    rng = np.random.default_rng(1)
    sources, far = np.split(rng.standard_normal((180 + QUERIES, DIM), np.float32), [180])
    vectors = blend(sources, count, rng)
    store = await fill(directory, vectors)
    index = SimilarityIndex(store, stamp_of=lambda key: 0)
    build_s, longest_s, _ = await time_search(index, far[0])
    for kind, queries in {"near": blend(sources, QUERIES, rng), "far": far}.items():
        searches, scans, hits = [], [], 0
        for query in queries:
            search_s, stall_s, found = await time_search(index, query)
            started = time.process_time()
            best = np.argpartition(-(vectors @ query), K)[:K]
            scans.append(time.process_time() - started)
            searches.append(search_s)
            hits += sum(key(row).digest in found for row in best)
            longest_s = max(longest_s, stall_s)
        ours, exact = 1000 * median(searches), 1000 * median(scans)
        print(
            f"| {count:,} | {index.nbytes / 2**20:.0f} MiB | {build_s:.1f} s | {kind} | {ours:.0f} ms | {exact:.0f} ms "
            f"| {exact / ours:.2f}× | {hits / K / QUERIES:.2f} | {1000 * longest_s:.0f} ms |"
        )
    await index.close()
    await store.close()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.search.similar", description=__doc__)
    parser.add_argument("counts", nargs="*", type=int, default=[10_000, 100_000])
    counts = parser.parse_args().counts
    tune_allocator()
    print("| Entries | Index | Build | Queries | Search | Exact scan | Speedup | Recall@10 | Longest stall |")
    print("|---" * 9 + "|")
    for count in counts:
        with TemporaryDirectory() as directory:
            asyncio.run(measure(Path(directory), count))


if __name__ == "__main__":
    main()
