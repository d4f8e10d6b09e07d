"""Writes to a disk store until it is killed: `python -m tests.system.disk_writer DIR SEED GENERATION`.

Values are derived from the key and generation, so a reader can verify them. Each output line lists a generation and the
keys that a flush has just made durable.
"""

from __future__ import annotations

import asyncio
import random
import sys
from hashlib import sha512
from pathlib import Path

from edgecache.node.tiers.disk.disk_store import READS_MAX, DiskStore
from edgecache.node.tiers.disk.executors import ThreadedExecutor
from edgecache.node.tiers.disk.files import RealDirectory

CAPACITY_BYTES = 64 * 1024 * 1024
KEYS = 200


def key(number: int) -> bytes:
    """Return the packed key for `number`."""
    return sha512(b"%d" % number).digest()


def content(number: int, generation: int) -> bytes:
    """Return a value of 768 bytes or 150 KB that repeats the key number and generation."""
    line = b"%d %d " % (number, generation)
    return (line * 80)[:768] if number % 4 == 0 else (line * 40_000)[: 150_000 + generation % 7]


def generation_of(number: int, found: memoryview) -> int | None:
    """Return the generation of an intact value for key `number`, or None if the value is invalid."""
    words = bytes(found[:40]).split(b" ", 2)
    generation = int(words[1]) if len(words) == 3 and words[1].isdigit() else -1
    is_intact = bytes(found) == content(number, generation)  # A memoryview compares one element at a time.
    return generation if is_intact else None


def store_in(path: Path) -> DiskStore:
    """Create a store in `path` without starting it."""
    return DiskStore(
        lambda: RealDirectory(path), CAPACITY_BYTES, threads=ThreadedExecutor(READS_MAX), entries_max=10_000
    )


async def write(path: Path, rng: random.Random, generation: int) -> None:
    """Write generations of random keys forever, flushing and reporting about half of them."""
    store = store_in(path)
    store.start()
    await store.ready()
    print("ready", flush=True)
    while True:
        numbers = rng.sample(range(KEYS), rng.randrange(1, 20))
        generation += 1
        for number in numbers:
            store.put(key(number), memoryview(content(number, generation)))
        if rng.random() < 0.5:
            await asyncio.sleep(rng.random() * 0.02)
        elif all([await store.flush(key(number)) for number in numbers]):
            print(generation, *numbers, flush=True)


if __name__ == "__main__":
    asyncio.run(write(Path(sys.argv[1]), random.Random(sys.argv[2]), int(sys.argv[3])))
