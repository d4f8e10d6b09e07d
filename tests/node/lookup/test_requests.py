"""What a request's scope and options change about its lookup, and when a miss in a lower tier is certain."""

import asyncio
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from edgecache.node.eviction.policy import NO_HINTS
from edgecache.node.lookup.delegation import Delegator
from edgecache.node.lookup.query import FeatureQuery, RequestTimeout, deadline
from edgecache.node.lookup.results import FoundFeatures, LookupScope
from edgecache.node.lookup.tier_reader import DISK_OPEN_TIMEOUT_S, TierReader
from edgecache.node.lookup.tier_search import CONCURRENT_READS
from edgecache.node.peers.inconclusive import InconclusiveBatch, InconclusiveMiss
from edgecache.protocol import payload as payloads
from edgecache.protocol.conversion import Conversion
from edgecache.protocol.errors import EncoderUnavailable, UndecodableImage
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, QueryKey, SearchableKey, digest_of
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import OWN, FakeEncoder, FakeTier, features_of
from tests.interleaving import discard_tombstones
from tests.node.tiers.test_tiered_store import Harness

IMAGE = b"image"
KEY = FeatureKey(digest_of(IMAGE), OWN)
PAYLOAD = payloads.encode(features_of(IMAGE), KEY)


def tier_with(payload):
    tier = FakeTier()
    tier.entries[payload.key.packed] = bytes(payload.data)
    return tier


@pytest.mark.parametrize("scope", [LookupScope.LOCAL, LookupScope.CLUSTER])
@in_virtual_time
async def test_local_request_neither_asks_nor_tells_a_peer(scope):
    is_local, other = scope is LookupScope.LOCAL, FeatureKey(digest_of(b"other"), OWN)
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        peer.store.put(PAYLOAD)
        assert (await node.lookup.get(KEY, IMAGE, scope=scope)).source is (Source.ENCODER if is_local else Source.PEER)
        assert KEY.packed in node.store
        await node.lookup.get(QueryKey(other.digest, OWN), b"other", scope=scope)
        assert (await node.lookup.get(other, scope=scope)).payload.is_query
        assert (await node.lookup.get(SearchableKey(other.digest, OWN), scope=scope)).payload.is_searchable
        await asyncio.sleep(0.1)
        assert node.store.peek(other.packed).is_searchable
        assert other.packed not in peer.store if is_local else peer.store.peek(other.packed).is_searchable


@pytest.mark.parametrize("is_bulk", [False, True])
@in_virtual_time
async def test_delegated_result_is_cached_and_a_bulk_image_keeps_its_lease(monkeypatch, is_bulk):
    found = FoundFeatures(PAYLOAD, Source.ENCODER, "worker", was_delegated=True)
    monkeypatch.setattr(Delegator, "encode", encode := AsyncMock(return_value=found))
    monkeypatch.setattr(Delegator, "prefetch_offers", prefetch := Mock())
    async with LocalCluster() as cluster:
        node = await cluster.start()
        node.leases.acquire = AsyncMock(return_value=None)
        assert await node.lookup.get(KEY, IMAGE, is_bulk=is_bulk) is found
        assert encode.await_args.kwargs["is_leased"] == prefetch.call_args.args[0].is_bulk == is_bulk
        assert KEY.packed in node.store


@pytest.mark.parametrize(
    ("tokens", "wanted", "fidelity"),
    [(4, -1.0, payloads.DEFAULT_FIDELITY), (1, -1.0, payloads.EMBEDDING_FIDELITY), (4, 1.0, 1.0)],
)
@in_virtual_time
async def test_features_are_quantized_for_their_kind_or_for_the_request(tokens, wanted, fidelity):
    encoder = FakeEncoder()
    array = np.random.default_rng(0).standard_normal((tokens, 256), np.float32)
    array[:, 0] = 15  # An outlier, which makes the cheapest codec too coarse for an embedding.
    encoder.encode = AsyncMock(return_value=array)
    async with LocalCluster() as cluster:
        found = await (await cluster.start(encoder=encoder)).lookup.get(KEY, IMAGE, min_fidelity=wanted)
        assert found.payload.fidelity >= fidelity
        assert found.payload.data == payloads.encode(array, KEY, min_fidelity=fidelity).data
        assert (found.payload.data == payloads.encode(array, KEY, min_fidelity=0.0).data) == (fidelity < 0.999)


@in_virtual_time
async def test_encodes_and_their_failures_are_counted():
    async with LocalCluster() as cluster:
        node = await cluster.start()
        node.encoder.error = UndecodableImage("not an image")
        with pytest.raises(UndecodableImage):
            await node.lookup.get(KEY, IMAGE)
        node.encoder.error = None
        await node.lookup.get(KEY, IMAGE)
        assert (node.stats.encodes, node.stats.encode_failures) == (1, 1)


@pytest.mark.parametrize(
    ("problem", "message", "retry_s"),
    [
        (None, "^no node holds these features, and this node does not run", 60),
        ("dead member", "^no reachable node holds these features.*; unreachable: gone", 60),
        ("cloud", "^no reachable node holds these features.*; the cloud did not respond", 5),
        ("degraded cloud", "^no reachable node holds these features.*; the cloud did not respond", 60),
    ],
)
@in_virtual_time
async def test_node_without_an_encoder_says_who_may_have_the_features(problem, message, retry_s):
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None, cloud=(cloud := FakeTier()))
        if problem == "dead member":
            await cluster.add_dead_peer(node)
            node.reachability.miss_error = lambda: None
        elif problem:
            cloud.error, cloud.is_degraded = OSError("down"), problem == "degraded cloud"
        with pytest.raises(EncoderUnavailable, match=message) as raised:
            await node.lookup.get(KEY, IMAGE)
        assert raised.value.retry_after_s == retry_s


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
        assert await node.lookup.get(KEY, min_fidelity=1.0, wait_s=0.0) is None
        assert (await node.lookup.get(KEY, min_fidelity=PAYLOAD.fidelity)).source is Source.MEMORY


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


@pytest.mark.parametrize("doubt", [None, "memory", "disk", "opening", "cloud", "peer", "isolation", "conversion"])
@in_virtual_time
async def test_miss_is_certain_without_a_lookup_only_if_nothing_could_supply_the_key(doubt):
    old = EncoderIdentity.declared(OWN.name, "0")
    conversion = Conversion(old, OWN, np.eye(8, dtype=np.float32), np.zeros(8, np.float32), 0.97, 0.99, 20)
    async with LocalCluster() as cluster:
        tiers = {"disk": FakeTier(), "cloud": FakeTier()}
        node = await cluster.start(conversions=[conversion] * (doubt == "conversion"), **tiers)
        if doubt in tiers:
            tiers[doubt].entries[KEY.packed] = bytes(PAYLOAD.data)
        elif doubt == "memory":
            node.store.memory.put(PAYLOAD)
        elif doubt == "opening":
            node.store.disk_gate.start_opening()
        elif doubt == "peer":
            await cluster.add_peer(node)
        elif doubt == "isolation":
            node.reachability.miss_error = lambda: InconclusiveMiss("isolated")
        assert node.lookup.is_certain_miss(KEY.packed) == (doubt is None)


@pytest.mark.parametrize("state", ["in memory", "tombstone", "on a peer"])
@in_virtual_time
async def test_current_stamp_is_fetched_only_if_the_node_has_neither_the_value_nor_its_tombstone(state):
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2, tombstones_max=16)
        stamp = (await peer.writes.put(PAYLOAD)).payload.stamp
        if state != "tombstone":
            await discard_tombstones(node)
        if state != "in memory":
            node.store.evict(KEY.packed)
        assert await node.lookup.current_stamp(KEY) == stamp
        assert (node.lookup.peek(KEY) is None) == (state == "tombstone")


@in_virtual_time
async def test_hit_in_the_page_cache_is_counted_and_promoted_on_its_second_use_if_memory_is_half_full(streams):
    async with LocalCluster() as cluster:
        node = await cluster.start(disk=(disk := FakeTier()), memory_bytes=1 << 16)
        disk.get_nowait, read = disk.entries.get, lambda: node.lookup.get_from_disk_nowait(KEY, -1.0, "door")
        assert read() is None
        disk.entries[KEY.packed] = bytes(PAYLOAD.data)
        assert (read().source, read()) == (Source.DISK, None)
        node.store.memory.remove(KEY.packed)
        while (memory := node.store.memory).used_bytes < 0.6 * memory.capacity_bytes:
            memory.put(PAYLOAD.with_key(FeatureKey(len(memory).to_bytes(32, "big"), OWN)))
        assert [read() is None for _ in range(3)] == [False, False, True]
        await asyncio.sleep(1)
        assert (node.stats.requests, node.stats.hits[Source.DISK], len(streams)) == (3, 3, 3)


@pytest.mark.parametrize(
    ("opens_s", "is_stored", "is_failing", "source", "elapsed_s"),
    [
        (1, True, False, Source.DISK, 1),
        (1, False, False, Source.ENCODER, 2),
        (3, True, False, Source.ENCODER, 2),
        (3, True, True, Source.DISK, 3),
        (99, True, True, None, DISK_OPEN_TIMEOUT_S),
    ],
)
@in_virtual_time
async def test_delegated_encode_races_with_a_disk_that_is_opening(opens_s, is_stored, is_failing, source, elapsed_s):
    async def encode():
        await asyncio.sleep(2)
        finished.append(True)
        if is_failing:
            raise EncoderUnavailable("no worker")
        return FoundFeatures(PAYLOAD, Source.ENCODER, "worker")

    store, loop, finished = Harness().tiers, asyncio.get_running_loop(), []
    if is_stored:
        store.disk.tier.entries[KEY.packed] = bytes(PAYLOAD.data)
    store.disk_gate.start_opening()
    started, timer = loop.time(), loop.call_later(opens_s, store.disk_gate.open)
    race = TierReader(store, "node").race_with_disk(encode(), KEY, -1.0, NO_HINTS)
    (found,) = await asyncio.gather(race, return_exceptions=True)
    assert isinstance(found, EncoderUnavailable) if source is None else found.source is source
    assert loop.time() - started == pytest.approx(elapsed_s, abs=0.01)
    timer.cancel()
    await asyncio.sleep(2)
    assert bool(finished) == (elapsed_s >= 2)


@in_virtual_time
async def test_only_the_requests_own_timeout_is_reported_as_such():
    with pytest.raises(RequestTimeout, match="after 1000 ms"):
        async with deadline(FeatureQuery(timeout_s=1)):
            await asyncio.sleep(2)
    with pytest.raises(TimeoutError, match="a peer's"):
        async with deadline(FeatureQuery(timeout_s=1)):
            raise TimeoutError("a peer's")


def test_named_entry_is_not_searchable_and_only_a_chosen_timeout_counts():
    queries = FeatureQuery(), FeatureQuery(is_query=True), FeatureQuery(is_named=True)
    assert [type(query.key(KEY.digest, OWN)) for query in queries] == [SearchableKey, QueryKey, FeatureKey]
    assert (FeatureQuery().has_timeout, FeatureQuery(timeout_s=1).has_timeout) == (False, True)


@in_virtual_time
async def test_request_trains_the_prefetcher_only_if_it_names_its_stream(streams):
    async with LocalCluster() as cluster:
        node = await cluster.start()
        for stream in None, "door":
            await node.lookup.get(KEY, stream=stream)
        assert streams == ["door"]
