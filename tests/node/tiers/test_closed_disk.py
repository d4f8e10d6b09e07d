"""What the store and its peers do while the disk is opening or switched off, and which copies survive an eviction."""

import asyncio
from unittest.mock import Mock

import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers import restarts
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.factories import new_store
from tests.fakes import FakeTier
from tests.spies import watch

from .test_tiered_store import SIZE, Harness, payload

ENTRY = payload(1)
KEY = ENTRY.key.packed


async def test_unchecked_disk_is_read_only_by_a_caller_that_accepts_stale_entries():
    harness = Harness()
    harness.store_on_disk_only(1)
    harness.disk.get_nowait = harness.disk.entries.get
    harness.tiers.disk_gate.start_opening()
    assert (harness.tiers.get_from_disk_nowait(KEY), await harness.tiers.read(KEY)) == (None, None)
    assert (await harness.tiers.read(KEY, may_be_stale=True)).data == ENTRY.data


async def test_bulk_put_does_not_bypass_memory_for_a_disk_that_cannot_be_read():
    harness = Harness(entries=1)
    harness.tiers.put(payload(2))
    harness.tiers.disk_gate.start_opening()
    harness.tiers.put(ENTRY, is_bulk=True)
    assert KEY in harness.tiers.memory


@pytest.mark.parametrize(("is_new", "stamp", "remains"), [(True, 0, True), (True, 5, False), (False, 0, False)])
async def test_switched_off_disk_keeps_an_entry_only_if_it_has_merely_been_recomputed(is_new, stamp, remains):
    disk = FakeTier(capacity_bytes=0)
    disk.entries[KEY] = bytes(ENTRY.data)
    store = new_store(MemoryStore(10 * SIZE, LRU()), disk=disk)
    store.put(ENTRY.with_stamp(stamp), is_new=is_new)
    assert (KEY in disk) == remains
    await store.close()
    assert disk.is_closed


async def test_store_without_a_disk_has_no_records_and_nothing_to_erase_or_announce():
    store = new_store(MemoryStore(SIZE, LRU()))
    store.add_change_listener(listener := Mock())
    await store.announce_disk_keys()
    await restarts.finish_erasure(store)
    assert (await store.read_record(KEY), store.should_demote(ENTRY), listener.called) == (None, False, False)


async def test_listeners_hear_of_keys_that_either_tier_drops_or_the_disk_gains():
    harness = Harness(entries=1)
    harness.tiers.add_change_listener((keys := []).append)
    for listener in harness.disk.drop_listeners:
        listener(b"dropped")
    harness.tiers.demote(ENTRY)
    harness.tiers.memory.put(other := payload(2))
    assert keys == [b"dropped", KEY, other.key.packed]


@pytest.mark.parametrize("has_disk", [False, True])
async def test_needed_entry_stays_in_memory_only_if_it_is_not_on_disk(has_disk):
    disk, rule = FakeTier() if has_disk else None, Mock(is_needed=KEY.__eq__, reprieve=KEY.__eq__)
    store = new_store(MemoryStore(2 * SIZE, LRU()), disk=disk, retention=rule)
    for image in 1, 2, 3:
        store.put(payload(image))
    assert (KEY in store.memory) != has_disk
    assert disk is None or [is_kept(KEY) for is_kept in disk.kept_by] == [True]


async def test_shutdown_flushes_its_demotions_before_they_fill_the_queue(monkeypatch):
    harness = Harness(entries=3)
    for image in range(3):
        harness.tiers.memory.put(payload(image))
    monkeypatch.setattr(restarts, "QUEUED_BYTES_MAX", 0)
    harness.disk.queued_bytes, flushes = 1, watch(monkeypatch, harness.disk, "flush")
    await restarts.demote_all(harness.tiers, 10)
    assert (len(harness.disk), flushes.call_count) == (3, 4)


@pytest.mark.parametrize("kind", ["get", "batch", "has"])
@in_virtual_time
async def test_member_answers_for_a_key_on_its_disk_once_that_has_opened(kind):
    async with LocalCluster() as cluster:
        node = await cluster.start()
        peer = await cluster.add_peer(node, disk=(disk := FakeTier()))
        peer.store.put(in_memory := payload(2))
        peer.store.disk_gate.start_opening()
        keys, found = [KEY, in_memory.key.packed], {}
        requests = {
            "get": lambda: node.peers.get(peer.id, KEY, 5),
            "batch": lambda: node.peers.get_many(peer.id, keys, 5, found),
            "has": lambda: node.peers.has(peer.id, keys, 5),
        }
        request = asyncio.ensure_future(requests[kind]())
        await asyncio.sleep(0.5)
        disk.entries[KEY] = bytes(ENTRY.data)
        peer.store.disk_gate.open()
        response = await request
        if kind == "has":
            assert KEY in response
        else:
            assert (response.payload if kind == "get" else found[KEY]).data == ENTRY.data
