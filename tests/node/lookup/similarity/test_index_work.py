"""The similarity index reads only what has changed, counts what it has not read, and leaves nothing behind."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.lookup.results import LookupScope
from edgecache.node.lookup.similarity import index
from edgecache.node.lookup.similarity.cluster_search import MEMBER_TIMEOUT_S
from edgecache.node.lookup.similarity.index import SimilarityIndex, SimilarityResult
from edgecache.node.lookup.similarity.search_spaces import FeatureSpace
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.protocol import native
from edgecache.protocol import payload as payloads
from edgecache.protocol.labels import ImageLabel, LabelQuery
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.factories import new_store
from tests.spies import isolate, watch

from .test_index import ENCODER, VECTORS, Library, key
from .test_upkeep import start_with_features


@in_virtual_time
async def test_encoder_without_entries_gets_no_index(monkeypatch):
    store = new_store(MemoryStore(256 * 1024, LRU()))
    scan = watch(monkeypatch, store, "scan_keys")
    result = await SimilarityIndex(store, lambda key: 0).search(key(0).packed, VECTORS[0], 1)
    assert result == SimilarityResult([], 0, 0)
    assert not scan.called


@in_virtual_time
async def test_image_is_not_its_own_neighbor_and_does_not_use_up_a_result():
    result = await Library().index.search(key(0).packed, VECTORS[0], 3)
    assert len({digest for digest, _ in result.found} - {key(0).digest}) == 3


@in_virtual_time
async def test_repeated_searches_subscribe_to_the_store_once(monkeypatch):
    library = Library()
    subscribe = watch(monkeypatch, library.store, "add_change_listener")
    for _ in range(2):
        await library.search()
    assert subscribe.call_count == 1


@in_virtual_time
async def test_each_search_keeps_the_index_for_another_idle_period(monkeypatch):
    library = Library()
    scan = watch(monkeypatch, library.store, "scan_keys")
    for _ in range(3):
        await library.search()
        await asyncio.sleep(0.9 * index.IDLE_S)
    assert scan.call_count == 1


@in_virtual_time
async def test_closing_frees_the_indexes_and_cancels_their_timers(caplog):
    await (library := Library()).search()
    await library.index.close()
    assert library.index.nbytes == 0
    await asyncio.sleep(2 * index.IDLE_S)
    assert not caplog.records


@in_virtual_time
async def test_closing_waits_until_indexing_has_stopped():
    async def read_forever(keys):
        await asyncio.Event().wait()

    library = Library()
    library.store.read_many = read_forever
    assert (await library.search()).unread
    await library.index.close()
    assert len(asyncio.all_tasks()) == 1


@in_virtual_time
async def test_entry_that_could_not_be_read_is_retried_until_it_is_indexed():
    library = Library()
    read_many = library.store.read_many
    library.store.read_many = AsyncMock(side_effect=lambda keys: [None] * len(keys))
    assert [(await library.search()).unread for _ in range(2)] == [400, 400]
    library.store.read_many = read_many
    result = await library.search()
    assert (result.compared, result.unread) == (400, 0)


@in_virtual_time
async def test_too_many_changes_are_replaced_by_one_scan(monkeypatch):
    await (library := Library()).search()
    monkeypatch.setattr(index, "PENDING_MAX", 10)
    scan = watch(monkeypatch, library.store, "scan_keys")
    library.put(range(400, 420))
    assert ((await library.search()).compared, scan.call_count) == (420, 1)


@in_virtual_time
async def test_index_that_is_not_full_needs_no_scan_after_deletes(monkeypatch):
    await (library := Library()).search()
    scan = watch(monkeypatch, library.store, "scan_keys")
    library.store.remove(key(7).packed)
    assert ((await library.search()).compared, scan.call_count) == (399, 0)


@in_virtual_time
async def test_full_index_is_not_rebuilt_while_the_store_still_exceeds_it(monkeypatch):
    monkeypatch.setattr(index, "MEMORY_SHARE", 0.1)
    library = Library()
    scan = watch(monkeypatch, library.store, "scan_keys")
    first, second = await library.search(), await library.search()
    assert first.unread == second.unread == 400 - first.compared > 0
    assert scan.call_count == 1


@in_virtual_time
async def test_index_may_use_its_share_of_the_largest_capacity_that_memory_has_had():
    library = Library()
    space, memory = FeatureSpace(ENCODER.digest, "mean", 256), library.store.memory
    library.store.memory = Mock(wraps=memory, capacity_bytes=1 << 20)
    library.index._make_room(space)
    library.store.memory.capacity_bytes = 1 << 10
    assert library.index._make_room(space) == index.MEMORY_SHARE * (1 << 20)


@in_virtual_time
async def test_scan_indexes_a_round_before_it_lists_more_keys(monkeypatch):
    monkeypatch.setattr(index, "ROUND_SIZE", 100)
    library = Library()
    library.store.scan_keys = lambda encoder: ([key(at + n).packed for n in range(100)] for at in range(0, 400, 100))
    rounds = watch(monkeypatch, index.VectorTable, "discard")
    await library.search()
    assert [len(call.args[1]) for call in rounds.call_args_list] == [100] * 4


@in_virtual_time
async def test_entries_are_decoded_in_chunks_of_bounded_size(monkeypatch):
    monkeypatch.setattr(index, "CHUNK_BYTES", 10 * VECTORS[0].nbytes)
    chunks = watch(monkeypatch, FeatureSpace, "extract")
    await Library().search()
    assert max(len(call.args[1]) for call in chunks.call_args_list) == 10


@pytest.mark.parametrize(("slice_s", "pauses"), [(0, 11), (1, 1)])
@in_virtual_time
async def test_pass_over_the_table_pauses_once_per_slice(monkeypatch, slice_s, pauses):
    monkeypatch.setattr(index, "SLICE_S", slice_s)
    space_index = Library().index._get_index(FeatureSpace(ENCODER.digest, "mean", 256))
    sleeps = watch(monkeypatch, isolate(monkeypatch, index, "asyncio"), "sleep")
    await space_index._run_in_slices(None for _ in range(11))
    assert sleeps.call_count == pauses


@pytest.mark.skipif(not native.is_built, reason="needs the C extension")
def test_only_the_first_entry_of_a_format_is_parsed_in_python(monkeypatch):
    entries = [bytes(payloads.encode(VECTORS[None, number], key(number), exact=True).data) for number in range(10)]
    parses = watch(monkeypatch, payloads, "parse")
    rows = FeatureSpace(ENCODER.digest, "mean", 256).extract([key(number).digest for number in range(10)], entries)
    assert rows.vectors == pytest.approx(VECTORS[:10], abs=1e-6)
    assert parses.call_count == 1


@pytest.mark.parametrize("wait_s", [0.5, 10])
@in_virtual_time
async def test_hung_member_delays_a_search_by_no_more_than_its_timeout_or_the_wait(wait_s):
    async def hang(*arguments):
        await asyncio.Event().wait()

    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        await cluster.add_peer(node, encoder=None)
        node.peers.find_similar, now = hang, asyncio.get_running_loop().time
        started = now()
        result = await node.similarity.search(features, 1, scope=LookupScope.CLUSTER, wait_s=wait_s)
        assert (result.queried, result.responded) == (1, 0)
        assert now() - started == pytest.approx(min(wait_s, MEMBER_TIMEOUT_S), abs=0.01)


@in_virtual_time
async def test_image_on_two_members_has_the_better_of_their_cosines():
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        await cluster.add_peer(node, encoder=None)
        node.similarity.index.search = AsyncMock(return_value=SimilarityResult([(key(1).digest, 0.9)], 1, 0))
        response = Mock(digests=key(1).digest, cosines=[0.8], compared=1, unread=0, is_partial=False)
        node.peers.find_similar = AsyncMock(return_value=response)
        result = await node.similarity.search(features, 1, scope=LookupScope.CLUSTER, wait_s=1)
        assert result.found == [(key(1).digest, 0.9)]


@in_virtual_time
async def test_result_has_only_matching_labels_and_counts_those_that_could_not_be_read():
    door, yard = ImageLabel("", "door", 100, 100), ImageLabel("", "yard", 100, 100)
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        found = [(key(1).digest, 0.9), (key(2).digest, 0.8)]
        node.similarity.index.search = AsyncMock(return_value=SimilarityResult(found, 2, 5))
        node.labels.get_many = AsyncMock(return_value={key(1).digest: [door, yard]})
        result = await node.similarity.search(features, 2, scope=LookupScope.LOCAL, wait_s=1, where=LabelQuery("door"))
        assert (result.labels, result.unread) == ({key(1).digest: [door]}, 6)


@in_virtual_time
async def test_slow_label_lookup_is_canceled_and_a_failed_one_is_raised():
    async def hang(*arguments):
        try:
            await asyncio.Event().wait()
        finally:
            canceled.append(True)

    async with LocalCluster() as cluster:
        node, _ = await start_with_features(cluster)
        node.lookup.fetch = AsyncMock(side_effect=ZeroDivisionError)
        with pytest.raises(ZeroDivisionError):
            await node.labels.get_many([key(0).digest], ENCODER, LookupScope.LOCAL, 1)
        node.lookup.fetch, canceled = hang, []
        assert (await node.labels.get_many([key(0).digest], ENCODER, LookupScope.LOCAL, 1), canceled) == ({}, [True])
