"""The disk serves only valid entries, and only while it is open."""

from __future__ import annotations

import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers.memory.memory_store import MemoryStore

from tests.factories import new_store
from tests.fakes import FakeTier

from .helpers import SIZE, Harness, payload

ENTRY = payload(1)
KEY = ENTRY.key.packed


@pytest.fixture
async def harness() -> Harness:
    return Harness()


async def test_disk_serves_nothing_while_reads_are_disabled(harness: Harness) -> None:
    key = harness.store_on_disk_only(1).key.packed
    harness.tiers.disk_gate.start_opening()
    assert not harness.tiers.is_on_disk(key)
    assert key not in harness.tiers
    assert await harness.tiers.get_from_disk(key) is None
    harness.tiers.put(payload(2))
    harness.tiers.disk_gate.open()
    assert await harness.tiers.get_from_disk(key) is not None
    assert payload(2).key.packed in harness.disk.entries, "it was written to all the while"


async def test_unchecked_disk_is_read_only_by_a_caller_that_accepts_stale_entries():
    harness = Harness()
    harness.store_on_disk_only(1)
    harness.disk.get_nowait = harness.disk.entries.get
    harness.tiers.disk_gate.start_opening()
    assert (harness.tiers.get_from_disk_nowait(KEY), await harness.tiers.read(KEY)) == (None, None)
    assert (await harness.tiers.read(KEY, may_be_stale=True)).data == ENTRY.data


async def test_unservable_entry_is_a_miss_and_is_deleted(harness: Harness) -> None:
    key = harness.store_on_disk_only(1).key.packed
    other = harness.store_on_disk_only(2)
    harness.unservable.add(key)
    assert await harness.tiers.get_from_disk(key) is None
    assert key not in harness.tiers
    assert list(harness.disk.entries) == [other.key.packed]


@pytest.mark.parametrize("is_withheld", [False, True])
async def test_rejected_entry_is_deleted_unless_it_is_withheld(harness, is_withheld):
    harness.store_on_disk_only(1)
    gate = harness.tiers.disk_gate
    gate.withhold(lambda entry_version: is_withheld)
    assert gate.may_serve(ENTRY) != is_withheld
    gate.remove_rejected(ENTRY)
    assert (KEY in harness.disk) == is_withheld


async def test_switched_off_disk_serves_nothing_and_has_no_writer():
    disk = FakeTier(capacity_bytes=0)
    disk.entries[KEY] = bytes(ENTRY.data)
    store = new_store(MemoryStore(SIZE, LRU()), disk=disk)
    assert not store.disk_gate.is_on_disk(KEY)
    assert store.disk_writer is None
