"""Entries reach the disk on a put, after an access or when memory evicts them."""

from __future__ import annotations

import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers import disk_writer, lower_tier, restarts
from edgecache.node.tiers.doorkeeper import Doorkeeper
from edgecache.node.tiers.memory.arena import Arena
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.tiers.restarts import demote_all

from tests.factories import new_store
from tests.fakes import FakeTier
from tests.spies import watch

from .helpers import SIZE, Harness, payload

ENTRY = payload(1)
KEY = ENTRY.key.packed


@pytest.fixture
async def harness() -> Harness:
    return Harness()


async def test_full_access_backlog_keeps_latest_accesses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_writer, "ACCESS_BATCH_SIZE", 2)
    monkeypatch.setattr(disk_writer, "PENDING_ACCESSES_MAX", 4)
    harness, keys = Harness(entries=10), [payload(image).key.packed for image in range(10)]
    for image in range(10):
        harness.tiers.put(payload(image))
    for key in keys:
        harness.tiers.get(key)
    for _ in range(5):
        harness.tiers.report_accesses()
    assert harness.disk.touched == keys[-4:]


async def test_memory_accesses_reach_disk_in_batches(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_writer, "ACCESS_BATCH_SIZE", 1)
    keys = [payload(image).key.packed for image in (1, 2)]
    for image in (1, 2):
        harness.tiers.put(payload(image))
    for key in (keys[1], keys[0], keys[1], payload(3).key.packed):
        harness.tiers.get(key)
    assert harness.disk.touched == []
    for _ in range(3):
        harness.tiers.report_accesses()
    assert harness.disk.touched == [keys[1], keys[0]], "once each, however often they were used since"


async def test_repeated_put_counts_as_a_use_on_disk(harness: Harness) -> None:
    for _ in range(2):
        harness.tiers.put(payload(1))
    assert harness.disk.touched == [payload(1).key.packed]


async def test_bulk_put_does_not_bypass_memory_for_a_disk_that_cannot_be_read():
    harness = Harness(entries=1)
    harness.tiers.put(payload(2))
    harness.tiers.disk_gate.start_opening()
    harness.tiers.put(ENTRY, is_bulk=True)
    assert KEY in harness.tiers.memory


async def test_queued_bytes_are_bounded(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    older, newer = payload(1), payload(1, seed=1)
    harness.tiers.put(older)
    monkeypatch.setattr(lower_tier, "QUEUED_BYTES_MAX", 1000)
    harness.disk.queued_bytes = harness.cloud.queued_bytes = 500
    assert harness.tiers.put(newer)  # The memory tier accepts it.
    assert harness.on_disk.dropped == 1
    assert newer.key.packed not in harness.disk.entries  # The stale value must not remain.


async def test_memory_demotes_what_the_disk_has_lost(harness: Harness) -> None:
    entries = [payload(image) for image in range(3)]
    harness.tiers.put(entries[0])
    del harness.disk.entries[entries[0].key.packed]
    for entry in entries[1:]:
        harness.tiers.put(entry)
    assert harness.disk.entries[entries[0].key.packed] == bytes(entries[0].data)
    assert harness.on_disk.demotions == 1


async def test_a_demoted_payload_frees_its_slot_before_it_is_written() -> None:
    written: list[memoryview] = []

    class SlowTier(FakeTier):
        """Writes nothing."""

        def put(self, key: bytes, data: memoryview, *, is_repair=False) -> bool:
            written.append(data)
            return True

    large = [payload(image, dim=40_000) for image in range(40)]
    memory = MemoryStore(20 * large[0].nbytes, LRU(), Arena(20 * large[0].nbytes))
    tiers = new_store(memory, disk=SlowTier())
    for entry in large:
        tiers.put(entry)
    assert len(written) > 40
    assert memory.pinned_bytes == 0
    assert len(memory) >= 18


@pytest.mark.parametrize("is_shutdown", [False, True])
async def test_entry_that_aged_out_of_the_disk_is_demoted_only_after_a_hit(is_shutdown) -> None:
    disk = FakeTier()
    tiers = new_store(MemoryStore(4 * SIZE, LRU()), disk=disk)
    unread, read, refused = entries = list(map(payload, range(3)))
    for entry in entries:
        disk.accepts_writes = entry is not refused
        tiers.put(entry)
    disk.entries, disk.evictions, disk.accepts_writes = {}, 2, True
    tiers.get(read.key.packed)
    tiers.report_accesses()
    if is_shutdown:
        await demote_all(tiers, 1.0)
    else:
        for number in range(10, 20):
            tiers.put(payload(number))
    assert [entry.key.packed in disk for entry in (unread, read, refused)] == [False, True, True]


async def test_memory_only_entries_are_demoted_at_shutdown(harness: Harness) -> None:
    one, two = payload(1), payload(2)
    for entry in (one, two):
        harness.tiers.put(entry)
    harness.disk.entries.pop(one.key.packed)
    await demote_all(harness.tiers, 1.0)
    assert harness.disk.entries.keys() == {one.key.packed, two.key.packed}
    assert harness.on_disk.demotions == 1
    await demote_all(new_store(harness.tiers.memory), 1.0)  # Without a disk, this does nothing.


async def test_shutdown_flushes_its_demotions_before_they_fill_the_queue(monkeypatch):
    harness = Harness(entries=3)
    for image in range(3):
        harness.tiers.memory.put(payload(image))
    monkeypatch.setattr(restarts, "QUEUED_BYTES_MAX", 0)
    harness.disk.queued_bytes, flushes = 1, watch(monkeypatch, harness.disk, "flush")
    await restarts.demote_all(harness.tiers, 10)
    assert (len(harness.disk), flushes.call_count) == (3, 4)


async def test_doorkeeper_admits_on_second_request() -> None:
    harness, entries = Harness(doorkeeper=Doorkeeper()), [payload(1), payload(2)]
    for entry in entries:
        assert harness.tiers.put(entry)
        assert harness.tiers.put(entry)  # The same payload arrives twice.
    harness.tiers.get(entries[0].key.packed)
    harness.tiers.report_accesses()
    assert list(harness.disk.entries) == [entries[0].key.packed]
    await demote_all(harness.tiers, 1.0)
    assert harness.disk.written_bytes == entries[0].nbytes


async def test_doorkeeper_admits_returning_entries() -> None:
    harness = Harness(doorkeeper=Doorkeeper())
    for image in (1, 2, 3):
        harness.tiers.put(payload(image))
    assert not harness.disk.entries
    harness.tiers.put(payload(1))
    assert list(harness.disk.entries) == [payload(1).key.packed]
    harness.tiers.get(payload(3).key.packed)
    for image in (4, 5):  # Image 3 is evicted before its access is reported.
        harness.tiers.put(payload(image))
    assert payload(3).key.packed in harness.disk.entries


async def test_durable_puts_and_overwrites_bypass_doorkeeper() -> None:
    harness = Harness(doorkeeper=Doorkeeper())
    harness.tiers.put(payload(1))
    harness.tiers.put(payload(1), is_durable=True)
    large = payload(2, dim=6400)  # This exceeds the memory capacity.
    assert harness.tiers.put(large)
    older, newer = harness.store_on_disk_only(3), payload(3, seed=1)
    harness.tiers.put(newer)
    assert harness.disk.entries[older.key.packed] == bytes(newer.data)
    assert {payload(1).key.packed, large.key.packed} < set(harness.disk.entries)


@pytest.mark.parametrize("is_copy", [False, True])
async def test_disk_does_not_take_a_background_copy_for_a_use(harness, monkeypatch, is_copy):
    puts = watch(monkeypatch, harness.disk, "put")
    harness.tiers.put(ENTRY, is_copy=is_copy)
    assert puts.call_args.kwargs == {"is_repair": is_copy}


async def test_demoted_entry_is_not_reported_as_lost():
    harness = Harness(entries=1)
    lost = []
    harness.tiers.loss_listeners.append(lost.append)
    harness.tiers.memory.put(ENTRY)
    harness.tiers.put(payload(2))
    assert KEY in harness.disk
    assert lost == []


async def test_deleted_entry_is_no_longer_due_for_the_disk(harness):
    harness.disk.evictions = 1
    harness.disk.accepts_writes = False
    harness.tiers.put(ENTRY)
    assert harness.tiers.disk_writer.should_demote(ENTRY)
    harness.tiers.remove(KEY)
    assert not harness.tiers.disk_writer.should_demote(ENTRY)
