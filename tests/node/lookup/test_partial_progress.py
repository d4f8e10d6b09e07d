"""What lookups, listings and indexes report or skip when only part of their work succeeds."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.lookup.results import LookupScope
from edgecache.node.lookup.similarity import index
from edgecache.node.lookup.tier_search import CONCURRENT_READS, TierSearch
from edgecache.node.peers.inconclusive import InconclusiveMiss
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey
from edgecache.protocol.listing import Cursor, Rows
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import OWN
from tests.spies import isolate, watch

from .listing.test_listing import ENCODERS
from .similarity.test_index import Library, key
from .test_requests import IMAGE, KEY, PAYLOAD


@pytest.mark.parametrize(("answered", "read"), [(1, 3 * CONCURRENT_READS), (0, CONCURRENT_READS)])
@in_virtual_time
async def test_batch_gives_up_on_a_tier_only_after_a_whole_group_is_unanswered(answered, read):
    keys, error = (
        [FeatureKey(bytes([number]) * 32, OWN) for number in range(3 * CONCURRENT_READS)],
        InconclusiveMiss(""),
    )
    search = TierSearch(Mock(), keys, Mock(), {})
    reads = AsyncMock(side_effect=lambda key: None if key.digest[0] % CONCURRENT_READS < answered else error)
    await search._read_each(keys, reads)
    assert (reads.await_count, list(search.unanswered())) == (read, keys[read:])


@in_virtual_time
async def test_local_entry_is_located_and_a_local_batch_misses_without_asking_a_peer():
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        peer.store.put(PAYLOAD)
        options, found = node.lookup.options(FeatureQuery(scope=LookupScope.LOCAL), None), {}
        await node.lookup.find_many([KEY], options, found)
        node.store.put(PAYLOAD)
        assert (found, await node.lookup.locate(KEY)) == ({}, (Source.MEMORY, node.name))


@in_virtual_time
async def test_new_features_are_replicated_by_their_request():
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        await node.lookup.get(KEY, IMAGE)
        await asyncio.sleep(0.01)
        assert KEY.packed in peer.store


@in_virtual_time
async def test_later_members_are_asked_only_for_the_range_that_earlier_ones_have_covered():
    async with LocalCluster() as cluster:
        node, _ = await cluster.start_many(2)
        node.lister.local.list_rows = AsyncMock(return_value=Rows(1000, [], []))
        node.peers.list_entries = asked = AsyncMock(return_value=None)
        await node.lister._merge(
            ENCODERS[0], Cursor(1), 10, None, None, Mock(skipped=set(), unanswered={}, prefixes=())
        )
        assert asked.call_args.args[1].stop == 1000


@in_virtual_time
async def test_unread_counts_the_failed_and_the_remaining_entries_of_a_slow_scan(monkeypatch):
    async def read_many(keys):
        if keys[0] in batches[0]:
            return [None] * len(keys)
        await asyncio.Event().wait()

    monkeypatch.setattr(index, "ROUND_SIZE", 100)
    library = Library()
    batches = [[key(start + number).packed for number in range(100)] for start in range(0, 400, 100)]
    library.store.scan_keys, library.store.read_many = lambda encoder: batches, read_many
    result = await library.search()
    assert (result.compared, result.unread) == (0, 400)
    await library.index.close()


@in_virtual_time
async def test_unread_counts_the_changes_that_wait_for_a_slow_round():
    async def read_many(keys):
        if key(399).packed in keys:
            await asyncio.Event().wait()
        return await read_at_once(keys)

    await (library := Library()).search()
    read_at_once, library.store.read_many = library.store.read_many, read_many
    library.put([399], shift=100)
    assert (await library.search()).unread == 1
    library.put([397, 398], shift=100)
    assert (await library.search()).unread == 3
    await library.index.close()


@in_virtual_time
async def test_unreadable_batches_still_let_other_requests_run(monkeypatch):
    monkeypatch.setattr(index, "SLICE_S", 0)
    monkeypatch.setattr(index, "BATCH_SIZE", 4)
    library = Library()
    library.store.read_many = AsyncMock(side_effect=lambda keys: [None] * len(keys))
    sleeps = watch(monkeypatch, isolate(monkeypatch, index, "asyncio"), "sleep")
    await library.search()
    assert sleeps.call_count >= 100
