"""Tests for the memory store with the heap and arena allocators."""

from __future__ import annotations

import functools
import random

import numpy as np
import pytest
from edgecache.node.eviction.feature_sketch import BITS
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.policy import NO_HINTS, EvictionHints
from edgecache.node.eviction.published.lfu import LFU
from edgecache.node.eviction.s3_fifo import S3FIFO
from edgecache.node.tiers.memory.arena import Arena
from edgecache.node.tiers.memory.memory_store import HeapAllocator, MemoryStore
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import FeatureKey
from edgecache.protocol.payload import Codec, Payload

from .helpers import ENCODER, OTHER, SIZE, payload


@functools.cache
def template(dim: int) -> Payload:
    return payload(0, dim)


def filler(image: int, dim: int) -> Payload:
    """Return a payload whose features are the same for every image, which saves encoding them."""
    return template(dim).with_key(FeatureKey(image.to_bytes(32, "big"), ENCODER))


def test_the_least_recently_used_entry_is_evicted_first() -> None:
    store = MemoryStore(3 * SIZE, LRU())
    one, two, three, four = (payload(number) for number in range(4))
    for entry in (one, two, three):
        assert store.put(entry)
    assert store.get(one.key.packed) is one
    assert store.put(four)
    assert two.key.packed not in store
    assert {entry.key for entry in store} == {one.key, three.key, four.key}
    assert store.evictions == 1


def test_peek_does_not_record_access() -> None:
    store = MemoryStore(2 * SIZE, LRU())
    one, two = payload(1), payload(2)
    store.put(one)
    store.put(two)
    assert store.peek(one.key.packed) is one
    store.put(payload(3))
    assert one.key.packed not in store


def test_a_payload_larger_than_the_store_evicts_nothing() -> None:
    store = MemoryStore(SIZE, LRU())
    store.put(payload(1))
    assert not store.put(payload(2, dim=4096))
    assert len(store) == 1


def test_the_policy_gets_the_new_capacity() -> None:
    store = MemoryStore(20 * SIZE, S3FIFO(20 * SIZE))
    store.resize(10 * SIZE, "pressure")
    store.shrink_step()
    fresh = MemoryStore(10 * SIZE, S3FIFO(10 * SIZE))
    for image in range(40):
        store.put(payload(image))
        fresh.put(payload(image))
    assert {entry.key for entry in store} == {entry.key for entry in fresh}


def test_a_policy_that_wants_sketches_gets_them() -> None:
    sketches: list[int | None] = []

    class SketchRecorder(LRU[bytes]):
        wants_sketches = True

        def admit(self, key: bytes, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
            super().admit(key, size, hints)
            sketches.append(hints.sketch)

    store = MemoryStore(20 * SIZE, SketchRecorder())
    tokens = np.random.default_rng(1).standard_normal((40, 64)).astype(np.float32)
    for image, features in enumerate((tokens, tokens + 0.1, -tokens)):
        store.put(payloads.encode(features, FeatureKey(image.to_bytes(32, "big"), ENCODER)))
    base, near, far = (sketch for sketch in sketches if sketch is not None)
    assert (base ^ near).bit_count() < BITS / 4
    assert (base ^ far).bit_count() > BITS / 2


def test_put_overwrites_existing_payload() -> None:
    store = MemoryStore(10 * SIZE, LRU())
    store.put(payload(1))
    wider = payload(1, dim=128)
    store.put(wider)
    assert store.get(wider.key.packed) is wider
    assert len(store) == 1
    store.check()


def test_keys_of_image_covers_all_encoders() -> None:
    store = MemoryStore(10 * SIZE, LRU())
    own, other = payload(1), payload(1, encoder=OTHER)
    for entry in (own, other, payload(2)):
        store.put(entry)
    assert set(store.keys_of_image(own.key.digest)) == {own.key.packed, other.key.packed}


@pytest.mark.slow
@pytest.mark.parametrize("in_arena", [False, True])
def test_invariants_hold_after_random_operations(in_arena: bool) -> None:
    rng = random.Random(1)
    capacity = 100_000 if in_arena else 20 * SIZE
    store = MemoryStore(capacity, LRU(), Arena(200_000) if in_arena else HeapAllocator())
    sent: list[memoryview] = []  # Some evicted entries are still being sent.
    for step in range(3000):
        entry = filler(rng.randrange(200), dim=rng.choice([8, 64, 300, 3000]))
        match rng.randrange(12):
            case 0 | 1 | 2 | 3 | 4:
                store.put(entry)
            case 5 | 6 | 7:
                found = store.get(entry.key.packed)
                if found is not None and in_arena:
                    sent = [*sent[-3:], found.data]
            case 8 | 9:
                store.remove(entry.key.packed)
            case 10:
                arrived = store.allocate_receive_buffer(entry.nbytes)
                arrived[:] = entry.data
                store.put(payloads.parse(arrived))
            case 11 if step % 5 == 0:
                store.resize(rng.choice([capacity // 2, capacity * 3 // 4, capacity]), "resized")
        store.shrink_step(steps_max=rng.randrange(8))
        store.check()


# -- in an arena ------------------------------------------------------------------------------------------------

MIB = 1024 * 1024


def in_arena(capacity: int = 4 * MIB) -> MemoryStore:
    return MemoryStore(capacity, LRU(), Arena(capacity))


def shaped(image: int, tokens: int) -> Payload:
    """Return a payload with the size of INT8 features of shape (tokens, 64)."""
    return shaped_template(tokens).with_key(FeatureKey(image.to_bytes(32, "big"), ENCODER))


@functools.cache
def shaped_template(tokens: int) -> Payload:
    return payloads.encode(NOISE[:tokens], FeatureKey(bytes(32), ENCODER), codec=Codec.INT8)


NOISE = np.random.default_rng(0).standard_normal((9000, 64), dtype=np.float32)


@pytest.mark.slow
@pytest.mark.parametrize("tokens", [[2200], [12], [10, 60, 450], [12, 300, 2200, 9000]])
def test_a_full_store_uses_its_capacity_whatever_the_sizes(tokens: list[int]) -> None:
    capacity = 6 * MIB
    store, rng = in_arena(capacity), random.Random(1)
    used = []
    image = 0
    while store.evictions < 1500:
        image += 1
        store.put(shaped(image, rng.choice(tokens)))
        assert store.resident_bytes <= capacity
        used.append(store.used_bytes / capacity)
    settled = used[-1000:]
    # Each 600 KB entry is a tenth of the capacity, so the unused remainder can exceed 3 %.
    assert sum(settled) / len(settled) >= (0.97 if max(tokens) < 9000 else 0.93)
    store.check()


@pytest.mark.slow
def test_gaps_between_small_entries_are_used_again() -> None:
    store, rng = MemoryStore(8 * MIB, LFU(), Arena(8 * MIB)), random.Random(1)
    lost = []
    for step in range(12_000):
        image = int(15_000 * rng.random() ** 2)  # LFU retains frequently accessed entries of any size.
        if store.get(image.to_bytes(32, "big") + ENCODER.digest) is None:
            store.put(shaped(image, 10 + step // 2000 * 12))
        if step > 8000:
            lost.append(1 - store.utilization)
            assert store.resident_bytes <= store.capacity_bytes
    assert max(lost) < 0.06
    assert sum(lost) / len(lost) < 0.04
    store.check()


def test_put_evicts_few_entries() -> None:
    store = in_arena()
    evicted = []
    for image in range(400):
        before = store.evictions
        store.put(filler(image, dim=60_000))
        evicted.append(store.evictions - before)
    assert max(evicted) <= 2
    assert store.evicted == {"capacity": sum(evicted)}


def test_a_payload_evicted_while_being_sent_keeps_its_bytes() -> None:
    store = in_arena()
    first = payload(200, dim=60_000)  # Its features differ from those of the fillers.
    store.put(first)
    stored = store.get(first.key.packed)
    assert stored is not None
    being_sent = stored.data
    del stored
    for image in range(1, 200):
        store.put(filler(image, dim=60_000))
    assert first.key.packed not in store
    assert being_sent == first.data
    assert store.pinned_bytes >= first.nbytes
    del being_sent
    assert store.pinned_bytes == 0


def test_a_stalled_reader_does_not_empty_the_store() -> None:
    store = in_arena()
    being_sent = []
    refused = 0
    for image in range(400):
        entry = filler(image, dim=60_000)
        if not store.put(entry):
            refused += 1
        elif (stored := store.get(entry.key.packed)) is not None:
            being_sent.append(stored.data)
        store.check()
    assert refused > 0
    assert store.used_bytes > 0.4 * store.capacity_bytes
    being_sent.clear()
    assert store.put(payload(1000, dim=60_000))


def test_receive_buffer_causes_no_eviction() -> None:
    store = in_arena()
    for image in range(100):
        store.put(filler(image, dim=60_000))
    entries_before, evictions = len(store), store.evictions
    announced = [store.allocate_receive_buffer(60_000) for _ in range(100)]
    assert (len(store), store.evictions) == (entries_before, evictions)
    del announced


def test_a_store_shrinks_in_small_steps_and_grows_again() -> None:
    for dim in (60_000, 800):
        store = in_arena()
        image = 0
        while store.evictions < 50:
            store.put(filler(image, dim=dim))
            image += 1
        before = store.used_bytes
        store.resize(MIB, "pressure")
        store.put(payload(image, dim=dim))
        assert store.used_bytes > before - 400_000  # The store shrinks gradually.
        steps = 0
        while not store.shrink_step(steps_max=16):
            assert store.resident_bytes <= 4 * MIB
            steps += 1
        assert steps > 2
        assert store.resident_bytes <= MIB
        assert store.used_bytes > 0.85 * MIB  # It evicted no more than necessary.
        assert store.evicted["pressure"] > 10
        store.check()
        store.resize(4 * MIB, "pressure")
        while store.used_bytes < 3.5 * MIB:
            image += 1
            assert store.put(filler(image, dim=dim))
        store.check()


def test_capacity_beyond_address_space_is_rejected() -> None:
    with pytest.raises(InvalidValue, match="Memory capacity is 9000000 bytes; it must be between 1250 and 8388608"):
        in_arena().resize(9_000_000, "resized")
