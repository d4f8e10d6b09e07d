"""What a full disk evicts first, and what each kind of entry may displace."""

import asyncio

import numpy as np
import pytest
from edgecache.node.tiers.disk.entry_table import Entry
from edgecache.node.tiers.disk.policy import Arrival
from edgecache.node.tiers.disk.saved_order import SavedOrder, pack_table
from edgecache.node.tiers.disk.slots import SlotLocation
from edgecache.node.tiers.tier import Need
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import QueryKey, SearchableKey, TextKey
from edgecache.protocol.payload import EntryVersion
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.fakes import OWN

from .helpers import MIB, needing, open_store
from .small_cache import SIZE, Cache, drain, key, load_index


def test_first_read_of_an_entry_outside_a_loop_counts():
    index = load_index([1, 2])
    index.policy.touch(key(1))
    assert drain(index) == [2, 1]


def test_reads_from_memory_make_a_key_popular_before_it_reaches_the_disk():
    index = load_index([1])
    index.policy.touch(key(7))
    assert index.policy.loops.record_hit(key(7))


def test_overwritten_entry_becomes_the_most_recent():
    index = load_index([1, 2])
    index.admit(
        key(1), Entry(SlotLocation(0, 1), SIZE, index.policy.next_sequence(), EntryVersion(0, 0)), 0.0, Arrival()
    )
    assert index.entries.location_at(index.entries.find(key(1))) == SlotLocation(0, 1)
    assert drain(index) == [2, 1]


@pytest.mark.parametrize("need", [Need.LABEL, Need.FILE_LABEL])
def test_needed_label_that_an_earlier_release_kept_is_not_evicted_as_a_query(need):
    index = load_index([1, 5], saved=SavedOrder(uses=[pack_table(np.array([[1, 3], [5, 0]]))]))
    while index.order.oldest_query():
        index.evict(Arrival(), needing(need))
    assert drain(index) == [1, 5]


def test_eviction_that_only_grants_reprieves_removes_nothing():
    index = load_index(range(1, 60))
    assert (index.evict(Arrival(), needing(Need.LABEL)), len(index.entries), index.evictions) == (True, 59, 0)


async def put_features(store, key_type, numbers, *, is_durable=False):
    """Write an entry of 20 kB for each number, and return their keys."""
    features = np.random.default_rng(0).random((20, 1000), np.float32)
    names = []
    for number in numbers:
        payload = payloads.encode(features, key_type(number.to_bytes(32, "big"), OWN))
        names.append(payload.key.packed)
        store.put(payload.key.packed, payload.data)
        await store.flush(payload.key.packed if is_durable else None)
    store.check()
    return names


@pytest.mark.parametrize("key_type", [QueryKey, TextKey])
@pytest.mark.parametrize("restarts", [False, True])
@in_virtual_time
async def test_queries_leave_first_even_after_hits_unless_they_are_indexed(key_type, restarts):
    directory = MemoryDirectory()
    store = await open_store(directory, entries_max=20)
    results = await put_features(store, SearchableKey, range(10))
    queries = await put_features(store, key_type, range(100, 130))
    assert set(store) == {*results, *queries[-10:]}
    results += await put_features(store, SearchableKey, [120])
    await asyncio.sleep(60)
    for name in queries:
        store.touch(name)
    if restarts:
        await store.close()
        store = await open_store(directory, entries_max=20)
    labeled_elsewhere = queries[21]
    store.kept_by.append(lambda name: Need.FILE if name == labeled_elsewhere else Need.NONE)
    results += await put_features(store, SearchableKey, range(10, 18))
    assert set(store) == {*results, labeled_elsewhere}
    await store.close()


@in_virtual_time
async def test_only_a_durable_query_displaces_a_result():
    store = await open_store(MemoryDirectory(), MIB)
    await put_features(store, SearchableKey, range(80))
    results = set(store)
    await put_features(store, QueryKey, range(100, 110))
    assert set(store) == results
    (durable,) = await put_features(store, QueryKey, [110], is_durable=True)
    assert set(store) - results == {durable}
    await store.close()


def test_running_loop_lets_only_the_reports_of_popular_entries_count():
    cache = Cache()
    for _ in range(3):
        cache.run_pass(range(1000))
    cache.run_pass(range(400))
    first, second, *_ = (key(number) for number in range(950, 1000) if cache.count([number]))
    assert [cache.accepts_report(first) for _ in range(2)] == [False, True]
    for frame in range(300):
        cache.request(key(frame, encoder=1))
    assert cache.table.find(second)
    assert cache.accepts_report(second)
