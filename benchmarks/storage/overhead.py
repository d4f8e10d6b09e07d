"""Measures how much a process grows for a memory tier full of small features, including bookkeeping.

    python -m benchmarks.storage.overhead [--memory SIZE] [--eviction POLICY] [--objects]

A real store and arena, without a node, are filled with single-token features of 768 to 1,536 INT8 values and their
eviction hints, until 20,000 entries have been evicted. --objects reports tracemalloc's allocations instead of the RSS,
which excludes the payloads' pages.
"""

from __future__ import annotations

import argparse
import mmap
import random
import tracemalloc
from pathlib import Path

import numpy as np
from edgecache.node.daemon.user_settings.parsers import parse_size
from edgecache.node.eviction.policies import DEFAULT_POLICY, POLICIES
from edgecache.node.eviction.policy import EvictionHints
from edgecache.node.tiers.memory.arena import ENTRY_BYTES, Arena
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import Codec

ENCODERS = [EncoderIdentity.declared("bench", str(dim)) for dim in (768, 1024, 1280, 1536)]
NOISE = np.random.default_rng(0).standard_normal((64, 1536), np.float32)
EVICTIONS = 20_000


def resident_bytes() -> int:
    """Return this process's RSS."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE


def main() -> None:
    """Fill, and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.storage.overhead", description=__doc__)
    parser.add_argument("--memory", type=parse_size, default=64 * 1024 * 1024, metavar="SIZE", help="default: 64MiB")
    parser.add_argument("--eviction", choices=POLICIES, default=DEFAULT_POLICY, help=f"default: {DEFAULT_POLICY}")
    parser.add_argument("--objects", action="store_true", help="count what is allocated, not what the process takes")
    options = parser.parse_args()
    rng = random.Random(1)
    warm = FeatureKey(rng.randbytes(32), ENCODERS[0])
    payloads.encode(NOISE[:1], warm, codec=Codec.INT8)  # Keep one-time allocations out of the measurement.
    if options.objects:
        tracemalloc.start()
    before = resident_bytes()
    arena = Arena(options.memory)
    store = MemoryStore(options.memory, POLICIES[options.eviction](options.memory), arena)
    while store.evictions < EVICTIONS:
        encoder, token = rng.choice(ENCODERS), rng.randrange(len(NOISE))
        features = NOISE[token : token + 1, : int(encoder.version)]
        hints = EvictionHints(cost_ms=rng.uniform(50, 100), stream=rng.randrange(8), hour=rng.randrange(24))
        store.put(payloads.encode(features, FeatureKey(rng.randbytes(32), encoder), codec=Codec.INT8), hints)
    if options.objects:
        entry_bytes = tracemalloc.get_traced_memory()[0] / len(store)
        print(f"{options.eviction}: {len(store)} entries; {entry_bytes:.0f} bytes allocated for each")
        return
    growth = resident_bytes() - before
    entry_bytes = (growth - arena.resident_bytes) / len(store)
    print(
        f"{options.eviction}: {len(store)} entries in {options.memory / 2**20:.0f} MiB; the process grew by "
        f"{growth / 2**20:.1f} MiB, {growth / options.memory:.3f} of that; "
        f"{entry_bytes:.0f} bytes for each besides its pages, where the store reckons with {ENTRY_BYTES}"
    )


if __name__ == "__main__":
    main()
