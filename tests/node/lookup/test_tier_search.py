"""When a search of the tiers gives up, and when its miss is certain."""

import asyncio
import gc
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.lookup.results import LookupScope
from edgecache.node.lookup.tier_search import CONCURRENT_READS, TierSearch
from edgecache.node.peers.inconclusive import InconclusiveBatch, InconclusiveMiss
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import OWN, FakeTier
from tests.spies import watch

from .helpers import KEY, PAYLOAD, tier_with


@pytest.mark.parametrize("is_on_peer", [False, True])
@in_virtual_time
async def test_batch_makes_progress_only_if_another_node_delivers(is_on_peer):
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        (peer if is_on_peer else node).store.put(PAYLOAD)
        options, found = node.lookup.options(FeatureQuery(), 1), {}
        with pytest.MonkeyPatch.context() as patch:
            progress = watch(patch, type(options.deadline), "record_progress")
            await node.lookup.find_many([KEY], options, found)
        assert (found[KEY].source, progress.called) == (Source.PEER if is_on_peer else Source.MEMORY, is_on_peer)


@pytest.mark.parametrize("holder", [0, 1, None], ids=["memory", "peer", "miss"])
@in_virtual_time
async def test_finished_search_is_freed_without_the_garbage_collector(holder):
    def count_searches():
        return sum(type(each) is TierSearch for each in gc.get_objects())

    async with LocalCluster() as cluster:
        nodes = await cluster.start_many(2)
        if holder is not None:
            nodes[holder].store.put(PAYLOAD)
        gc.collect()
        count = count_searches()
        gc.disable()
        try:
            await nodes[0].lookup.find_many([KEY], nodes[0].lookup.options(FeatureQuery(), 1), {})
            await asyncio.sleep(1)
            assert count_searches() == count
        finally:
            gc.enable()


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


@pytest.mark.parametrize(
    ("state", "expected"),
    [("stored", "found"), ("refilled", "found"), ("deleted", "unknown"), ("missing", "miss"), ("down", "unknown")],
)
@in_virtual_time
async def test_cloud_object_is_located_without_a_download_unless_it_may_be_deleted(state, expected):
    async with LocalCluster() as cluster:
        node = await cluster.start(cloud=(cloud := tier_with(PAYLOAD.with_stamp(7 if state == "refilled" else 0))))
        cloud.is_known_missing = lambda key: False
        if state in ("refilled", "deleted", "missing"):
            node.order.record([(KEY.digest, 7, 1)])
        if state == "missing":
            cloud.entries.clear()
        elif state == "down":
            cloud.has = AsyncMock(side_effect=OSError)
        try:
            place = await node.lookup.locate(KEY, node.lookup.options(FeatureQuery(), 0.0))
        except InconclusiveMiss:
            place = "unknown"
        assert place == {"found": (Source.CLOUD, node.name), "miss": None}.get(expected, expected)
        assert bool(cloud.reads) == (state in ("refilled", "deleted"))


@in_virtual_time
async def test_cloud_entry_below_the_requested_fidelity_is_a_certain_miss():
    async with LocalCluster() as cluster:
        node = await cluster.start(cloud=tier_with(PAYLOAD))
        assert await node.lookup.find_and_count(KEY, min_fidelity=1.0, wait_s=0.0) is None
        assert (await node.lookup.find_and_count(KEY, min_fidelity=PAYLOAD.fidelity)).source is Source.MEMORY


@pytest.mark.parametrize("tier", ["disk", "cloud"])
@in_virtual_time
async def test_batch_stops_reading_from_a_tier_that_does_not_respond(tier):
    keys, hung = [FeatureKey(bytes([number]) * 32, OWN) for number in range(CONCURRENT_READS + 2)], FakeTier()
    async with LocalCluster() as cluster:
        node = await cluster.start(**{tier: hung})
        hung.entries = {key.packed: bytes(PAYLOAD.with_key(key).data) for key in keys}
        hung.gate.clear()
        started = asyncio.get_running_loop().time()
        with pytest.raises(InconclusiveBatch, match=tier) as raised:
            await node.lookup.find_many(keys, node.lookup.options(FeatureQuery(), 0.0), {})
        assert raised.value.inconclusive == keys
        assert asyncio.get_running_loop().time() - started == pytest.approx(0.5 if tier == "disk" else 5, abs=0.01)
