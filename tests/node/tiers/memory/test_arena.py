"""Tests for the arena's reference-counted slots and compaction."""

from __future__ import annotations

import errno
import gc
import mmap
import threading
from pathlib import Path

import numpy as np
import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers.memory import arena as module
from edgecache.node.tiers.memory.arena import RECEIVE_IN_PLACE_BYTES_MAX, Arena
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.tiers.memory.shared import SharedMemory
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import Payload

MIB = 1024 * 1024
ENCODER = EncoderIdentity.declared("mine", "1")


@pytest.fixture(params=["private", "shared"], autouse=True)
def kind(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each test runs with both kinds of memory."""
    if request.param == "shared":

        def shared(capacity_bytes: int, page_bytes: int = mmap.PAGESIZE) -> module.Arena:
            memory = SharedMemory(capacity_bytes, page_bytes)
            return module.Arena(capacity_bytes, page_bytes, memory)

        monkeypatch.setitem(globals(), "Arena", shared)


def payload(image: int, tokens: int = 16) -> Payload:
    array = np.random.default_rng(image).standard_normal((tokens, 64), dtype=np.float32)
    return payloads.encode(array, FeatureKey(image.to_bytes(32, "big"), ENCODER))


def address_of(payload: Payload) -> int:
    """Return the address of the first byte."""
    return int(np.frombuffer(payload.data, np.uint8).ctypes.data)


def resident() -> int:
    """Return this process's memory usage in bytes."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE


class LargePageMapping(mmap.mmap):
    """Emulates larger pages by rejecting unaligned offsets and rounding lengths up."""

    page = 0

    def madvise(self, option: int, start: int = 0, length: int | None = None) -> None:
        length = len(self) - start if length is None else length
        if start % self.page:
            raise OSError(errno.EINVAL, "Invalid argument")
        super().madvise(option, start, min(-(-length // self.page) * self.page, len(self) - start))


@pytest.mark.slow
@pytest.mark.parametrize("page", [4096, 16384, 65536])
def test_payloads_stay_intact_under_churn(monkeypatch: pytest.MonkeyPatch, page: int) -> None:
    monkeypatch.setattr(mmap, "mmap", type("Mapping", (LargePageMapping,), {"page": page}))
    arena, rng = Arena(4 * MIB, page), np.random.default_rng(page)
    originals = {image: payload(image, tokens=int(rng.choice([3, 16, 100, 1000]))) for image in range(150)}
    live: dict[int, Payload] = {}
    for image in rng.integers(0, len(originals), 1500).tolist():
        if (placed := arena.place(originals[image], MIB)) is None:
            for _ in range(len(live) // 4):
                del live[next(iter(live))]
        else:
            live[image] = placed
    assert live
    assert all(placed.data == originals[image].data for image, placed in live.items())
    arena.check()


def test_a_payload_is_unchanged_in_the_arena() -> None:
    arena, original = Arena(MIB), payload(1)
    placed = arena.place(original, MIB)
    assert placed is not None
    assert placed.data is not original.data
    assert (placed.data, placed.key, placed.fidelity, placed.checksum) == (
        original.data,
        original.key,
        original.fidelity,
        original.checksum,
    )
    assert placed.data.readonly
    assert np.array_equal(placed.array(), original.array())
    assert arena.used_bytes == arena.footprint(placed)
    arena.check()


def test_a_payload_received_into_a_slot_is_not_copied() -> None:
    arena, original = Arena(MIB), payload(1)
    slot = arena.allocate_receive_buffer(original.nbytes, MIB)
    slot[:] = original.data
    arrived = payloads.parse(slot)
    placed = arena.place(arrived, MIB)
    assert placed is not None
    assert np.shares_memory(np.frombuffer(placed.data, np.uint8), np.frombuffer(slot, np.uint8))
    assert not isinstance(placed.buffer, memoryview)  # A memoryview's overhead would match the size of a small payload.
    assert arena.used_bytes == arena.footprint(original)


def test_part_of_a_slot_is_copied() -> None:
    arena, original = Arena(MIB), payload(1)
    slot = arena.allocate_receive_buffer(original.nbytes + 64, MIB)
    slot[: original.nbytes] = original.data
    arrived = payloads.parse(slot[: original.nbytes])
    placed = arena.place(arrived, MIB)
    assert placed is not None
    assert placed is not arrived


@pytest.mark.parametrize("size", [RECEIVE_IN_PLACE_BYTES_MAX + 1, 500_000])
def test_large_receive_buffer_is_allocated_outside_arena(size: int) -> None:
    arena = Arena(4 * MIB)
    buffer = arena.allocate_receive_buffer(size, 400_000)
    buffer[:] = bytes(size)
    assert arena.used_bytes == 0


def test_slot_is_freed_only_when_its_last_view_is_released() -> None:
    arena, original = Arena(MIB), payload(1)
    placed = arena.place(original, MIB)
    assert placed is not None
    being_sent = placed.data[10:]
    read_by_a_user = np.frombuffer(placed.data, np.uint8)
    address = address_of(placed)
    del placed
    assert arena.used_bytes > 0
    other = arena.place(payload(2), MIB)
    assert other is not None
    assert address_of(other) != address
    assert being_sent == original.data[10:]
    del being_sent
    assert arena.used_bytes > arena.footprint(other)
    assert bytes(read_by_a_user) == bytes(original.data)
    del read_by_a_user
    assert arena.used_bytes == arena.footprint(other)
    arena.check()


@pytest.mark.slow
def test_a_slot_may_be_released_on_another_thread() -> None:
    arena = Arena(MIB)
    for _ in range(200):
        references = [arena.place(payload(1), MIB)]
        thread = threading.Thread(target=references.clear)
        thread.start()
        thread.join()
    assert arena.used_bytes == 0
    arena.check()


def test_memory_is_resident_only_while_used() -> None:
    gc.collect()  # Release the arenas of other tests.
    before = resident()
    arena = Arena(256 * MIB)
    assert resident() - before < 8 * MIB
    slots = []
    for _ in range(64):
        slot = arena.allocate(MIB, 256 * MIB)
        assert slot is not None
        slot[:] = 1
        slots.append(slot)
    assert 60 * MIB < resident() - before < 80 * MIB
    assert slots[0][:4].tobytes() == b"\1\1\1\1"
    del slots[32:], slot
    arena.trim(32 * MIB)
    assert arena.resident_bytes == 32 * MIB
    assert resident() - before < 48 * MIB
    assert all(slot[-1] == 1 for slot in slots)


def test_payloads_in_sparse_block_can_be_relocated() -> None:
    arena = Arena(16 * MIB)
    placed = [arena.place(payload(image), MIB) for image in range(700)]
    survivors = {entry.key.packed: entry for entry in placed[:350:8] if entry is not None}
    rest = placed[350:]
    del placed
    keys = arena.next_compaction_keys()
    assert keys
    assert set(keys) <= survivors.keys()
    before = arena.resident_bytes
    for key in keys:
        moved = arena.relocate(survivors[key])
        assert moved is not None
        survivors[key] = moved
    arena.trim(0)
    assert arena.resident_bytes < before
    assert rest[0] is not None
    assert rest[0].data == payload(350).data
    arena.check()


def test_small_payloads_are_compacted() -> None:
    arena = Arena(MIB)
    placed = [arena.place(payload(image), MIB) for image in range(200)]
    survivors = {payload.key.digest: payload for payload in placed[::8] if payload is not None}
    data = {digest: bytes(payload.data) for digest, payload in survivors.items()}
    del placed
    before = arena.resident_bytes
    for digest in list(survivors):
        moved = arena.relocate(survivors[digest])
        assert moved is not None
        survivors[digest] = moved
    arena.trim(0)
    assert {digest: bytes(payload.data) for digest, payload in survivors.items()} == data
    assert arena.resident_bytes <= before // 8 + 2 * mmap.PAGESIZE
    assert arena.relocate(payload(1, tokens=2000)) is None
    arena.check()


@pytest.mark.slow
def test_space_between_small_entries_is_reused_for_large_ones():
    store = MemoryStore(MIB, LRU(), Arena(MIB))
    for number in range(600):
        store.put(payload(number))
    for number in range(600):
        if number % 4:
            store.remove(payload(number).key.packed)
    evicted = store.evicted["capacity"]
    for number in range(1000, 1040):
        store.put(payload(number, tokens=200))
    assert store.evicted["capacity"] - evicted < 10  # Without compaction, 33 entries are evicted.
    store.check()
