"""What a lookup measures, skips and cleans up, none of which shows in the features that it returns."""

import asyncio
import gc
import itertools
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.policy import NO_HINTS
from edgecache.node.lookup import conversion_fallback, lookup, memory_reader
from edgecache.node.lookup.conversion_fallback import ConversionFallback, ReencodeQueue
from edgecache.node.lookup.delegation import Delegator
from edgecache.node.lookup.lookup import IDLE_S, Lookup
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.lookup.race import EncodeRace, RaceState
from edgecache.node.lookup.results import FoundFeatures, LookupScope
from edgecache.node.lookup.tier_reader import TierReader
from edgecache.node.lookup.tier_search import TierSearch
from edgecache.node.peers.inconclusive import InconclusiveMiss
from edgecache.node.peers.worker_choice import BULK_ROUNDS_MAX
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.validity.conversions import ConversionTable
from edgecache.protocol.errors import UndecodableImage
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.factories import new_store
from tests.fakes import OWN, FakeTier
from tests.node.validity.test_conversions import NEW, OLD, make_conversion, old_features
from tests.spies import watch

from .test_accounting import FEATURES, FastPath
from .test_requests import IMAGE, KEY, PAYLOAD, tier_with


def key_of(image):
    return FeatureKey(digest_of(image), OWN)


async def encode_for(node, seconds, image=IMAGE, **options):
    """Request `image`, and let its encode take `seconds`."""
    node.encoder.gate.clear()
    asyncio.get_running_loop().call_later(seconds, node.encoder.gate.set)
    return await node.lookup.get(key_of(image), image, **options)


@in_virtual_time
async def test_memory_hit_starts_no_task(monkeypatch):
    async with LocalCluster() as cluster:
        node = await cluster.start()
        node.store.put(PAYLOAD)
        tasks = watch(monkeypatch, asyncio.get_running_loop(), "create_task")
        finds = watch(monkeypatch, Lookup, "find")
        assert await node.lookup.fetch(KEY, LookupScope.ANY) is not None
        assert not finds.called
        assert (await node.lookup.get(KEY)).source is Source.MEMORY
        assert not tasks.called


@in_virtual_time
async def test_disk_hit_is_not_encoded_again():
    async with LocalCluster() as cluster:
        node = await cluster.start(disk=(disk := FakeTier()))
        disk.entries |= tier_with(PAYLOAD).entries
        assert ((await node.lookup.get(KEY, IMAGE)).source, node.encoder.images) == (Source.DISK, [])


@in_virtual_time
async def test_requests_that_differ_only_in_allowing_conversions_share_a_lookup_if_there_are_none():
    async with LocalCluster() as cluster:
        node = await cluster.start()
        await asyncio.gather(*(node.lookup.get(KEY, IMAGE, allow_conversion=each) for each in (False, True)))
        assert node.stats.coalesced == 1


@in_virtual_time
async def test_latency_is_the_duration_of_the_lookup(monkeypatch):
    monkeypatch.setattr(lookup, "time", SimpleNamespace(perf_counter=itertools.count(100).__next__))
    async with LocalCluster() as cluster:
        node = await cluster.start(disk=(disk := FakeTier()))
        records = watch(monkeypatch, node.lookup.counter, "record")
        await node.lookup.get(KEY, IMAGE)
        disk.get_nowait = disk.entries.get
        node.store.memory.remove(KEY.packed)
        node.lookup.get_from_disk_nowait(KEY, -1.0, "camera")
        assert [call.args[2] for call in records.call_args_list] == [1, 1]


@pytest.mark.parametrize(("is_bulk", "cost_s"), [(False, 5), (True, 1)])
@in_virtual_time
async def test_cost_of_an_entry_is_its_encode_time_without_the_wait_of_a_bulk_job(monkeypatch, is_bulk, cost_s):
    async with LocalCluster() as cluster:
        node = await cluster.start()
        for number in range(10):
            await encode_for(node, 1, bytes([number]))
        stores = watch(monkeypatch, node.local_writer, "store")
        await encode_for(node, 5, is_bulk=is_bulk)
        assert stores.call_args.kwargs["cost_s"] == pytest.approx(cost_s, rel=0.1)


@in_virtual_time
async def test_cost_of_a_delegated_entry_is_the_duration_of_its_lookup(monkeypatch):
    async def encode_elsewhere(*arguments, **options):
        return await asyncio.sleep(2, FoundFeatures(PAYLOAD, Source.ENCODER, "worker", was_delegated=True))

    monkeypatch.setattr(Delegator, "encode", encode_elsewhere)
    async with LocalCluster() as cluster:
        node = await cluster.start()
        stores = watch(monkeypatch, node.local_writer, "store")
        await asyncio.sleep(100)
        await node.lookup.get(KEY, IMAGE)
        assert stores.call_args.kwargs["cost_s"] == pytest.approx(2)


@in_virtual_time
async def test_entry_is_stored_once_with_the_cost_of_its_encode_or_its_transfer(monkeypatch):
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        await asyncio.sleep(100)
        stores = watch(monkeypatch, node.local_writer, "store")
        await node.lookup.get(key_of(b"other"), b"other")
        peer.store.put(PAYLOAD)
        await node.lookup.get(KEY)
        assert stores.call_count == 2
        assert 0 <= stores.call_args.kwargs["hints"].cost_ms < 100


@pytest.mark.parametrize("is_bulk", [False, True])
@in_virtual_time
async def test_bulk_image_expects_a_long_wait_for_the_encoder_when_it_weighs_the_peers(monkeypatch, is_bulk):
    races = watch(monkeypatch, EncodeRace, "find_or_compute")
    async with LocalCluster() as cluster:
        node = await cluster.start()
        await node.lookup.get(KEY, IMAGE, is_bulk=is_bulk)
        assert races.call_args.args[1].queue_depth == is_bulk * BULK_ROUNDS_MAX * node.encoder.lanes


@pytest.mark.parametrize("is_admitted", [False, True])
@in_virtual_time
async def test_race_learns_of_the_finished_encode_even_if_its_result_is_discarded(monkeypatch, is_admitted):
    marks = watch(monkeypatch, RaceState, "mark_encoded")
    async with LocalCluster() as cluster:
        node = await cluster.start()
        monkeypatch.setattr(node.lookup._fills, "admits", lambda *_: is_admitted)
        await node.lookup.get(KEY, IMAGE)
        assert (marks.call_count, KEY.packed in node.store) == (1, is_admitted)


@pytest.mark.parametrize("outcome", ["fails", "is canceled"])
@in_virtual_time
async def test_lookup_that_every_caller_has_left_ends_without_a_log_message(caplog, outcome):
    async with LocalCluster() as cluster:
        node = await cluster.start()
        node.encoder.error = UndecodableImage("broken")
        caller = asyncio.ensure_future(encode_for(node, 2))
        await asyncio.sleep(1)
        caller.cancel()
        if outcome == "is canceled":
            next(iter(node.lookup._flights.values())).cancel()
        await asyncio.sleep(2)
        del caller
        node.encoder.error = None
        gc.collect()
        assert not [record for record in caplog.records if record.name == "asyncio"]


@in_virtual_time
async def test_converted_image_is_encoded_only_after_the_encoder_has_been_idle():
    async def is_still_pending():
        await asyncio.wait([asyncio.ensure_future(node.lookup.reencode_pending())], timeout=0.01)
        return node.lookup.has_pending_reencodes

    async with LocalCluster() as cluster:
        node = await cluster.start()
        await asyncio.sleep(100)
        encoding = asyncio.ensure_future(encode_for(node, 2 * IDLE_S))
        await asyncio.sleep(1.5 * IDLE_S)
        node.lookup._fallback.queue.add(key_of(b"converted"), b"converted")
        assert await is_still_pending()  # The encoder is busy.
        await encoding
        await node.lookup.get(key_of(b"recent"), b"recent")
        assert await is_still_pending()  # Another image may follow.
        await asyncio.sleep(IDLE_S)
        await node.lookup.get(key_of(b"lookup without an image"))
        assert not await is_still_pending()
        assert node.encoder.images[-1] == b"converted"


@in_virtual_time
async def test_retries_back_off(monkeypatch):
    async with LocalCluster() as cluster:
        node = await cluster.start()
        attempts = Mock(side_effect=[InconclusiveMiss("silent")] * 2 + [None])
        now = asyncio.get_running_loop().time
        monkeypatch.setattr(TierSearch, "unanswered", lambda self: {KEY: attempts()})
        monkeypatch.setattr(TierSearch, "fetch_remote", AsyncMock())
        started = now()
        assert await node.lookup.get(KEY, wait_s=10) is None
        assert 0 < now() - started < 10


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


@in_virtual_time
async def test_entry_from_a_peer_is_served_even_if_it_cannot_be_stored():
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        peer.store.put(PAYLOAD)
        node.local_writer.store = lambda *_, **__: False
        assert (await node.lookup.get(KEY)).source is Source.PEER


@in_virtual_time
async def test_race_with_the_disk_leaves_no_task_and_needs_none_once_the_disk_is_open():
    async def encode():
        return asyncio.current_task()

    store = new_store(MemoryStore(1 << 20, LRU()), disk=FakeTier())
    reader = TierReader(store, "node")
    assert await reader.race_with_disk(encode(), KEY, -1.0, NO_HINTS) is asyncio.current_task()
    store.disk_gate.start_opening()
    await reader.race_with_disk(encode(), KEY, -1.0, NO_HINTS)
    await asyncio.sleep(0.001)
    assert len(asyncio.all_tasks()) == 1


def test_fast_path_looks_up_an_encoder_without_secrets_once(monkeypatch):
    reader = FastPath(has_log=False).reader
    checks = watch(monkeypatch, memory_reader, "holds_calls")
    for _ in range(3):
        reader.record_hits([FEATURES.key.packed])
    assert checks.call_count == 1


@pytest.mark.parametrize(("dim", "min_fidelity", "is_found"), [(2, 0.9, True), (2, 0.97, False), (3, 0.9, False)])
async def test_conversion_is_served_only_if_it_fits_and_keeps_enough_fidelity(dim, min_fidelity, is_found):
    old = old_features(dim).with_fidelity(0.99)
    conversion, store = make_conversion(OLD, 0.97), new_store(MemoryStore(1 << 20, LRU()))
    store.put(old)
    conversion.weight[:] = np.array([[0.3, 2.1], [3.3, 0.7]])  # The result must be quantized.
    fallback = ConversionFallback(ConversionTable([conversion]), store, "node")
    assert (await fallback.find(FeatureKey(old.key.digest, NEW), min_fidelity) is not None) == is_found


def test_oversized_image_does_not_empty_the_queue_for_reencoding(monkeypatch):
    monkeypatch.setattr(conversion_fallback, "BYTES_MAX", 10)
    queue = ReencodeQueue()
    queue.add(KEY, IMAGE)
    queue.add(key_of(b"large"), bytes(11))
    assert (KEY in queue, len(queue)) == (True, 1)
