"""Tests for the buffer that batches accesses for the eviction policy."""

from __future__ import annotations

from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers.memory.access_buffer import BUFFERED_MAX, AccessBuffer
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.protocol.payload import Payload

from .helpers import SIZE, payload


class RecordingPolicy(LRU[bytes]):
    """An LRU policy that records its hits."""

    def __init__(self) -> None:
        super().__init__()
        self.hits: list[bytes] = []

    def hit(self, key: bytes) -> None:
        super().hit(key)
        self.hits.append(key)


def filled(count: int) -> tuple[MemoryStore, RecordingPolicy, list[Payload]]:
    policy, payloads = RecordingPolicy(), [payload(image) for image in range(count)]
    store = MemoryStore(count * SIZE, policy)
    for entry in payloads:
        assert store.put(entry)
    return store, policy, payloads


def test_accesses_are_flushed_before_eviction() -> None:
    store, policy, payloads = filled(3)
    first = payloads[0].key.packed
    assert store.get(first) is payloads[0]
    assert policy.hits == []
    store.put(payload(9))
    assert policy.hits == [first]
    assert first in store
    assert payloads[1].key.packed not in store
    store.check()


def test_only_accesses_to_stored_keys_are_recorded() -> None:
    store, policy, payloads = filled(3)
    recorded: list[bytes] = []
    store.accesses.flush_listeners.append(recorded.extend)
    first, second = payloads[0].key.packed, payloads[1].key.packed
    store.accesses.record([second, b"gone", first, second])
    store.remove(second)
    assert policy.hits == recorded == [second, first, second]


def test_full_buffer_is_flushed() -> None:
    policy = RecordingPolicy()
    policy.admit(b"a")
    buffer = AccessBuffer(policy, {b"a"})
    for _ in range(BUFFERED_MAX - 1):
        buffer.record([b"a"])
    assert policy.hits == []
    buffer.record([b"a"])
    assert len(policy.hits) == BUFFERED_MAX
