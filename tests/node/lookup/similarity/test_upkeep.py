"""The bounds and the background work of the similarity indexes, and what labels and searches report."""

import asyncio
from unittest.mock import AsyncMock

import numpy as np
import pytest
from edgecache.node.lookup.results import LookupScope
from edgecache.node.lookup.similarity import index, vectors
from edgecache.node.lookup.similarity.vectors import Embeddings, VectorTable
from edgecache.node.peers.inconclusive import InconclusiveMiss
from edgecache.node.writes.batches import PutResult
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, SearchableKey
from edgecache.protocol.label_records import record_key
from edgecache.protocol.labels import ImageLabel
from edgecache.protocol.links import label_encoder
from edgecache.protocol.payload import EntryVersion
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.spies import watch

from .test_index import ENCODER, VECTORS, Library, key

FEATURES, DOOR = payloads.encode(VECTORS[:1], key(0), exact=True), ImageLabel("door")


@pytest.mark.parametrize("limit", ["count", "memory"])
@in_virtual_time
async def test_least_recently_used_index_makes_room_for_another(monkeypatch, limit):
    async def search(name):
        await library.index.search(bytes(32) + encoders[name].digest, VECTORS[0], 1)
        return scan.call_count

    library, encoders = Library(), {name: EncoderIdentity.declared(name, "1") for name in "abc"}
    for encoder in encoders.values():
        library.store.put(FEATURES.with_key(SearchableKey(key(1).digest, encoder)))
    scan = watch(monkeypatch, library.store, "scan_keys")
    assert await search("a") == 1
    if limit == "count":
        monkeypatch.setattr(index, "INDEXES_MAX", 2)
        assert [await search(name) for name in "bacab"] == [2, 2, 3, 3, 4]
    else:
        monkeypatch.setattr(index, "MEMORY_SHARE", 0.99 * library.index.nbytes / (256 * 1024))
        assert [await search(name) for name in "ba"] == [2, 3]


@in_virtual_time
async def test_changes_are_indexed_in_the_background_once_they_fill_a_round(monkeypatch):
    await (library := Library()).search()
    monkeypatch.setattr(index, "ROUND_SIZE", 3)
    read = watch(monkeypatch, library.store, "read_many")
    for number in range(3):
        assert not read.called
        library.store.remove(key(number).packed)
        await asyncio.sleep(1)
    assert read.called


@in_virtual_time
async def test_more_failed_reads_than_are_remembered_are_retried_by_a_scan(monkeypatch):
    library = Library()
    monkeypatch.setattr(index, "PENDING_MAX", 10)
    with monkeypatch.context() as patch:
        patch.setattr(library.store, "read_many", AsyncMock(side_effect=lambda keys: [None] * len(keys)))
        assert (await library.search()).unread == 400
    assert (await library.search()).compared == 400


@in_virtual_time
async def test_dropped_index_stops_reading(monkeypatch):
    async def read_slowly(keys):
        return await asyncio.sleep(2, [None])

    library = Library()
    monkeypatch.setattr(library.store, "read_many", read := AsyncMock(side_effect=read_slowly))
    searches = [asyncio.ensure_future(library.index.search(key(0).packed, VECTORS[0], 1, 10_000)) for _ in range(2)]
    await asyncio.sleep(index.IDLE_S + 1)
    reads = read.call_count
    await asyncio.sleep(10)
    assert read.call_count == reads
    assert all(search.result().unread for search in searches)


@in_virtual_time
async def test_search_lets_other_requests_run_between_its_slices(monkeypatch):
    monkeypatch.setattr(index, "SLICE_S", 0)
    monkeypatch.setattr(index, "CHUNK_BYTES", 4096)
    library, turns = Library(), 0
    library.store.read_many = AsyncMock(
        side_effect=lambda keys: [library.store.disk.tier.entries[each] for each in keys]
    )
    searching = asyncio.ensure_future(library.search())
    while not searching.done():
        turns += await asyncio.sleep(0, 1)
    assert turns > 100


def test_shortlist_of_a_large_table_keeps_the_best_rows_of_every_block(monkeypatch):
    monkeypatch.setattr(vectors, "SHORTLIST_MIN", 4)
    monkeypatch.setattr(vectors, "EXACT_BLOCK_BYTES_MAX", 60_000)
    table, digests = VectorTable(256, 1 << 30), [key(number).digest for number in range(len(VECTORS))]
    table.add(Embeddings(digests, VECTORS), 1 << 30)
    steps = table.shortlist(VECTORS[0], 1)
    with pytest.raises(StopIteration) as end:
        [next(steps) for _ in VECTORS]
    batches = iter(lambda: end.value.value.take_batch(100), [])
    assert [digest for batch in batches for digest in batch] == [
        digests[at] for at in np.argsort(-VECTORS @ VECTORS[0])[:20]
    ]


async def start_with_features(cluster):
    node = await cluster.start(encoder=None)
    for encoder in ENCODER, label_encoder(ENCODER.digest):
        await node.encoders.announce(encoder)
    return node, (await node.writes.put(FEATURES)).payload


@in_virtual_time
async def test_label_record_is_rewritten_only_if_its_labels_or_the_age_of_its_features_change(monkeypatch):
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        put = watch(monkeypatch, node.writes, "put")
        assert [await node.labels.add(features, DOOR) for _ in range(2)] == [True, True]
        await node.labels.remove(features.key, ImageLabel("gate"))
        assert put.call_count == 1
        await node.labels.add(features.with_entry_version(EntryVersion(features.stamp, 1000)), DOOR)
        assert node.store.peek(record_key(features.key).packed).entry_version.created_s == 1000
        node.writes.put = AsyncMock(return_value=PutResult(0, features))
        assert not await node.labels.add(features, ImageLabel("no room"))


@in_virtual_time
async def test_silent_member_prevents_a_label_only_if_it_may_hold_earlier_ones():
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        node.lookup.fetch = AsyncMock(side_effect=InconclusiveMiss("silent"))
        assert await node.labels.add(features, DOOR)
        node.order.record([(record_key(features.key).packed, node.writes.clock(), 1)])
        with pytest.raises(InconclusiveMiss):
            await node.labels.add(features, DOOR)
        digests = [features.key.digest]
        assert await node.labels.get_many(digests, ENCODER, LookupScope.CLUSTER, 1) == {}
        unlabeled = EncoderIdentity.declared("unlabeled", "1")
        assert await node.labels.get_many(digests, unlabeled, LookupScope.CLUSTER, 1) == {digests[0]: []}


@pytest.mark.parametrize(("scope", "queried"), [(LookupScope.LOCAL, 1), (LookupScope.ANY, 2)])
@in_virtual_time
async def test_search_counts_the_unlistable_nodes_within_its_scope_as_unanswered(scope, queried):
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        node.reachability.unlistable = lambda: {node.id: node.name, "away": "away"}
        result = await node.similarity.search(features, 1, scope=scope, wait_s=1)
        assert (result.queried, result.responded) == (queried, 0)
