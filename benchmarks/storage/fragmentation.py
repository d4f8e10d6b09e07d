"""Measures fragmentation: the fraction of a full memory tier that holds no entry, for several mixes of sizes.

    python -m benchmarks.storage.fragmentation [--memory SIZE] [--mix NAME] [--eviction POLICY] [--page SIZE]

It uses a real store and arena without a node. Keys are drawn by Zipf(0.9), and each miss is followed by a put. Once the
store has been filled three times over, each put samples `1 - used / capacity`. That includes gaps in partly used pages,
the reserve for incoming entries (1/64), and free space smaller than an entry. Larger pages, as on a Raspberry Pi 5 (16
KiB) and some Arm servers (64 KiB), are emulated by grouping this machine's pages.
"""

from __future__ import annotations

import argparse
import itertools
import math
import mmap
import random
import time
from bisect import bisect
from collections.abc import Callable

import numpy as np
from edgecache.node.daemon.user_settings.parsers import parse_size
from edgecache.node.eviction.policies import DEFAULT_POLICY, POLICIES
from edgecache.node.tiers.memory.arena import Arena
from edgecache.node.tiers.memory.memory_store import ENTRY_OVERHEAD_BYTES, MemoryStore
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import Codec, Compression, Payload

from benchmarks.support.report import Table

ENCODER = EncoderIdentity.declared("bench", "1")
ZIPF = 0.9
FILLED = 3
SAMPLES = 20_000
KB = 1000

Size = Callable[[random.Random], int]


def _log_uniform(low: int, high: int) -> Size:
    return lambda rng: int(math.exp(rng.uniform(math.log(low), math.log(high))))


def _changing(low: int, high: int) -> Size:
    """Return sizes that change every 5,000 calls, as if the encoder were repeatedly replaced by a larger one."""
    counter = itertools.count()
    return lambda rng: low + (high - low) * (next(counter) // 5000 % 8) // 7


MIXES: dict[str, Size] = {
    "151,504 bytes": lambda rng: 151_504,
    "100 to 200 KB": lambda rng: rng.randrange(100 * KB, 200 * KB),
    "1 KB to 1 MB, log-uniform": _log_uniform(KB, 1000 * KB),
    "0.5 to 32 KB, log-uniform": _log_uniform(500, 32 * KB),
    "512 to 4,096 bytes": lambda rng: rng.randrange(512, 4096),
    "3,000 or 151,504 bytes": lambda rng: rng.choice([3000, 151_504]),
    "0.6 to 12 KB, another each 5,000": _changing(600, 12 * KB),
    "20 to 400 KB, another each 5,000": _changing(20 * KB, 400 * KB),
}


def measure_waste(
    memory_bytes: int, size: Size, eviction: str, rng: random.Random, *, is_changing: bool, page_bytes: int
) -> tuple[list[float], MemoryStore]:
    """Return the wasted fraction at each put to a full store, and the store."""
    store = MemoryStore(memory_bytes, POLICIES[eviction](memory_bytes), Arena(memory_bytes, page_bytes))
    images = max(256, 4 * memory_bytes // int(np.mean([size(rng) for _ in range(1000)]) + ENTRY_OVERHEAD_BYTES))
    sizes = [size(rng) for _ in range(images)]
    keys = [FeatureKey(rng.randbytes(32), ENCODER) for _ in range(images)]
    weights = list(itertools.accumulate(1 / rank**ZIPF for rank in range(1, images + 1)))
    blank = bytes(1000 * KB)
    samples: list[float] = []
    put_bytes = 0
    while len(samples) < SAMPLES:
        image = bisect(weights, rng.random() * weights[-1])
        if store.get(keys[image].packed) is not None:
            continue
        if is_changing:
            sizes[image] = size(rng)
        data = memoryview(blank)[: sizes[image]]
        assert store.put(Payload(data, keys[image], Codec.INT8, Compression.NONE, 1, 1, 1.0, 0, 0))
        put_bytes += sizes[image]
        if put_bytes > FILLED * memory_bytes:
            samples.append(1 - store.utilization)
            assert store.resident_bytes <= memory_bytes
    store.check()
    return samples, store


def main() -> None:
    """Measure, and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.storage.fragmentation", description=__doc__)
    parser.add_argument("--memory", type=parse_size, default=64 * 1024 * 1024, metavar="SIZE", help="default: 64MiB")
    parser.add_argument("--mix", choices=MIXES, action="append", help="default: all")
    parser.add_argument("--eviction", choices=POLICIES, default="lru", help=f"default: lru; a node's: {DEFAULT_POLICY}")
    parser.add_argument("--page", type=parse_size, default=mmap.PAGESIZE, metavar="SIZE", help="default: the system's")
    options = parser.parse_args()
    rows = []
    for name in options.mix or MIXES:
        started = time.monotonic()
        is_changing = "another each" in name
        samples, store = measure_waste(
            options.memory, MIXES[name], options.eviction, random.Random(1),
            is_changing=is_changing, page_bytes=options.page,
        )  # fmt: skip
        mean, p99, worst = np.mean(samples), np.quantile(samples, 0.99), max(samples)
        rows.append([name, *(f"{100 * share:.2f} %" for share in (mean, p99, worst)), f"{len(store):,}"])
        print(f"{name}: {rows[-1][1:]}, {time.monotonic() - started:.0f} s", flush=True)
    title = f"Share of {options.memory / 2**20:.0f} MiB that holds no entry; {options.eviction}, Zipf {ZIPF}"
    title += f", pages of {options.page / 1024:.0f} KiB"
    print(Table(title, ["sizes", "mean", "99th percentile", "worst", "entries"], rows).markdown())


if __name__ == "__main__":
    main()
