"""Memory stores and entries for them."""

from __future__ import annotations

import numpy as np
from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers.memory.arena import Arena
from edgecache.node.tiers.memory.memory_store import ENTRY_OVERHEAD_BYTES, MemoryStore
from edgecache.node.tiers.memory.shared import SharedMemory
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import Payload

ENCODER, OTHER = EncoderIdentity.declared("mine", "1"), EncoderIdentity.declared("other", "1")
MIB = 1 << 20


def payload(image: int, dim: int = 64, encoder: EncoderIdentity = ENCODER) -> Payload:
    key = FeatureKey(image.to_bytes(32, "big"), encoder)
    return payloads.encode(np.random.default_rng(image).standard_normal((1, dim)), key)


SIZE = payload(0).nbytes + ENTRY_OVERHEAD_BYTES


def store(capacity_bytes: int = 4 * MIB) -> tuple[SharedMemory, MemoryStore]:
    shared = SharedMemory(capacity_bytes)
    return shared, MemoryStore(capacity_bytes, LRU(), Arena(capacity_bytes, shared=shared))


def starts(shared: SharedMemory, memory: MemoryStore) -> dict[bytes, int]:
    base = np.frombuffer(shared.arena, np.uint8).ctypes.data
    return {entry.key.packed: np.frombuffer(entry.data, np.uint8).ctypes.data - base for entry in memory}
