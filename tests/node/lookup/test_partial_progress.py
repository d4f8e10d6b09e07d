"""What lookups, listings and indexes report or skip when only part of their work succeeds."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.lookup.results import LookupScope
from edgecache.node.lookup.similarity import index
from edgecache.node.lookup.similarity.search_spaces import FeatureSpace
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
from .similarity.test_index import ENCODER, Library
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


@pytest.mark.parametrize(("is_scanning", "unread"), [(True, 1 + 2 + 40 + 300), (False, 1 + 2)])
@in_virtual_time
async def test_unread_counts_pending_and_failed_entries_and_during_a_scan_the_rest(is_scanning, unread):
    async def update_forever():
        space._pending, space._failed, space._needs_scan = {b"a": None}, [b"b", b"c"], False
        if is_scanning:
            space._is_scanning, space._unscanned, space._overflow = True, 40, 300
        await asyncio.Event().wait()

    library = Library()
    space = library.index._get_index(FeatureSpace(ENCODER.digest, "mean", 256))
    space._update = update_forever
    assert await space.catch_up(1) == unread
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
