"""How long a node takes to find similar pictures, and what that costs it.

    python -m tests.bench.similar

Fills a memory tier with made-up features, asks once, which reads them all, and then again. `longest stall` is the
longest time for which the event loop did nothing else, and then for as long without any question: other programs take
the processor, too.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from statistics import median

import numpy as np
from edgecache.node.eviction.lru import LRU
from edgecache.node.lookup.similarity_index import SimilarityIndex
from edgecache.node.store.memory.memory_store import MemoryStore
from edgecache.node.store.tiered_store import TieredStore
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, OpenKey

SHAPES = {"one vector of 512": (100_000, 1, 512), "64 × 192": (50_000, 64, 192), "196 × 768": (5_000, 196, 768)}
AGAIN = 20


async def measured(count: int, tokens: int, dim: int) -> str:
    """The cells of one row."""
    encoder, numbers = EncoderIdentity.declared("bench", "1"), np.random.default_rng(1)
    store = TieredStore(MemoryStore(16 << 30, LRU()))
    made = payloads.encode(numbers.normal(size=(tokens, dim)).astype("f4"), OpenKey(bytes(32), encoder))
    for number in range(count):
        store.put(made.with_key(OpenKey(number.to_bytes(32, "big"), encoder)))
    likeness, stalls = SimilarityIndex(store), [0.0]

    async def tick() -> None:
        while True:
            before = time.perf_counter()
            await asyncio.sleep(0.001)
            stalls.append(time.perf_counter() - before - 0.001)

    ticking = asyncio.ensure_future(tick())
    times = []
    for _ in range(1 + AGAIN):
        started = time.perf_counter()
        found = await likeness.search(made.key.packed, made.mean(), 10, wait_s=600)
        times.append(time.perf_counter() - started)
        assert (found.compared, found.unread) == (count, 0)
    longest = max(stalls)
    stalls[:] = [0.0]
    await asyncio.sleep(sum(times))
    ticking.cancel()
    nbytes = next(iter(likeness._indexes.values())).vectors.nbytes
    again_ms = 1000 * median(times[1:])
    stall = f"{1000 * longest:.0f} ms, {1000 * max(stalls):.0f} ms"
    return f"{count:,} | {times[0]:.1f} s | {again_ms:.0f} ms | {stall} | {nbytes / 1e6:.0f} MB"


async def main() -> None:
    print("| features | how many | first question | later ones, median | longest stall, without | memory for means |")
    print("|---|---|---|---|---|---|")
    for name, shape in SHAPES.items():
        print(f"| {name} | {await measured(*shape)} |", flush=True)


if __name__ == "__main__":
    argparse.ArgumentParser(prog="python -m tests.bench.similar", description=__doc__).parse_args()
    asyncio.run(main())
