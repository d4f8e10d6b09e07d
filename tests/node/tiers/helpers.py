"""Tiered stores and entries for them."""

from __future__ import annotations

import numpy as np
from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers import sweeps
from edgecache.node.tiers.doorkeeper import Doorkeeper
from edgecache.node.tiers.memory.memory_store import ENTRY_OVERHEAD_BYTES, MemoryStore
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import Payload
from edgecache.simulations.machines.memory_directory import MemoryDirectory

from tests.factories import new_store
from tests.fakes import FakeTier
from tests.node.tiers.disk.helpers import MIB, open_store
from tests.node.tiers.memory.helpers import store as shared_store

MINE, OTHER = EncoderIdentity.declared("mine", "1"), EncoderIdentity.declared("other", "1")


def payload(image: int, dim: int = 64, encoder: EncoderIdentity = MINE, seed: int = 0) -> Payload:
    key = FeatureKey(image.to_bytes(32, "big"), encoder)
    return payloads.encode(np.random.default_rng([image, seed]).standard_normal((1, dim)), key)


OLD = [payload(image) for image in range(500)]


async def filled_store():
    shared, memory = shared_store(MIB // 2)
    store = new_store(memory, disk=await open_store(MemoryDirectory()))
    for entry in OLD:
        store.put(entry)
        if entry is OLD[400]:  # The rest stays queued.
            await store.flush()
    assert 2 * sweeps.SLICE_KEYS < len(memory) < len(OLD)
    return shared, store


SIZE = payload(0).nbytes + ENTRY_OVERHEAD_BYTES


class Harness:
    """A tiered store with a small memory tier and fake disk and cloud tiers."""

    def __init__(self, entries: int = 2, doorkeeper: Doorkeeper | None = None) -> None:
        self.disk, self.cloud = FakeTier(), FakeTier()
        self.unservable: set[bytes] = set()
        self.tiers = new_store(
            MemoryStore(entries * SIZE, LRU()),
            disk=self.disk,
            cloud=self.cloud,
            is_servable=lambda payload: payload.key.packed not in self.unservable,
            doorkeeper=doorkeeper,
        )
        assert self.tiers.disk is not None
        assert self.tiers.cloud.lower is not None
        self.on_disk, self.in_cloud = self.tiers.disk.counters, self.tiers.cloud.lower.counters

    def store_on_disk_only(self, image: int) -> Payload:
        entry = payload(image)
        self.disk.entries[entry.key.packed] = bytes(entry.data)
        return entry

    def store_in_cloud_only(self, image: int) -> Payload:
        entry = payload(image)
        self.cloud.entries[entry.key.packed] = bytes(entry.data)
        return entry
