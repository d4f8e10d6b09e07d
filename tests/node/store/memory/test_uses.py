"""Tests for the buffer that batches accesses for the eviction policy."""

from __future__ import annotations

from edgecache.node.eviction.lru import LRU
from edgecache.node.store.memory.memory import MemoryStore
from edgecache.node.store.memory.uses import NOTED_MAX, Uses
from edgecache.protocol.payload import Payload

from tests.node.store.memory.test_memory import SIZE, payload


class Heard(LRU[bytes]):
    """An LRU policy that records its hits."""

    def __init__(self) -> None:
        super().__init__()
        self.heard: list[bytes] = []

    def hit(self, key: bytes) -> None:
        super().hit(key)
        self.heard.append(key)


def filled(count: int) -> tuple[MemoryStore, Heard, list[Payload]]:
    policy, payloads = Heard(), [payload(image) for image in range(count)]
    store = MemoryStore(count * SIZE, policy)
    for held in payloads:
        assert store.put(held)
    return store, policy, payloads


def test_accesses_are_flushed_before_eviction() -> None:
    store, policy, payloads = filled(3)
    first = payloads[0].key.packed
    assert store.get(first) is payloads[0]
    assert policy.heard == []
    store.put(payload(9))
    assert policy.heard == [first]
    assert first in store
    assert payloads[1].key.packed not in store
    store.check()


def test_only_accesses_to_stored_keys_are_recorded() -> None:
    store, policy, payloads = filled(3)
    told: list[bytes] = []
    store.uses.on_told = told.extend
    first, second = payloads[0].key.packed, payloads[1].key.packed
    store.uses.note([second, b"gone", first, second])
    store.remove(second)
    assert policy.heard == told == [second, first, second]


def test_full_buffer_is_flushed() -> None:
    policy = Heard()
    policy.admit(b"a")
    uses = Uses(policy, {b"a"})
    for _ in range(NOTED_MAX - 1):
        uses.note([b"a"])
    assert policy.heard == []
    uses.note([b"a"])
    assert len(policy.heard) == NOTED_MAX
