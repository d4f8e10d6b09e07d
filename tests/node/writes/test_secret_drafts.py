"""A new secret of a cached function never replaces one that the node can still find."""

import asyncio
import itertools

import pytest
from edgecache import SyncClient, cached
from edgecache.client.calls.tensors import convert_note
from edgecache.integrations.plain_functions.sealing import pack_bytes, unpack_bytes
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.writes import secret_drafts
from edgecache.node.writes.secret_drafts import SEARCH_TIMEOUT_S
from edgecache.protocol import payload as payloads
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.notes import note_to_dict
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.virtual_time import in_virtual_time
from PIL import Image

from tests.cluster import wait_until
from tests.fakes import FakeTier

ENCODER = EncoderIdentity.declared("function:embed", "1+calls")
KEY = FeatureKey(bytes(range(32)), ENCODER)
QUERY = FeatureQuery(ENCODER.name, ENCODER.version, wait_s=0)


async def draw(node, secret, key=KEY, field="secret"):
    entry = pack_bytes(field, secret)
    payload = payloads.encode(entry.features, key, note=convert_note(entry.note))
    node.versions.registry.register(ENCODER)
    return await node.writes.put(payload, is_fill=True, since=node.order.clock, no_wait=True)


def read(payload, field="secret"):
    return unpack_bytes(field, note_to_dict(payload.note()))


def list_stored(cluster, field="secret"):
    return [read(payload, field) for node in cluster.nodes if (payload := node.store.peek(KEY.packed))]


def list_outsiders(cluster):
    """Return the nodes that are no replicas of the secret."""
    holders = cluster.nodes[0].peer_selector.rings.ring().replicas_of(KEY.packed)
    return [node for node in cluster.nodes if node.id not in holders]


@pytest.mark.slow
@pytest.mark.parametrize("age_s", [0, 10], ids=["unlisted", "listed"])
@pytest.mark.parametrize("delay_s", [0.03, 0.4])
@in_virtual_time
async def test_secret_drawn_after_an_unanswered_lookup_does_not_replace_the_old_one(age_s, delay_s):
    async with Cluster(4) as cluster:
        first, second = list_outsiders(cluster)
        await draw(first, b"old")
        await asyncio.sleep(age_s)
        cluster.network.slow_down(second.name, delay_s)
        await draw(second, b"new")
        await asyncio.sleep(2 * SEARCH_TIMEOUT_S)
        assert list_stored(cluster) == [b"old"] * 4


@in_virtual_time
async def test_draft_serves_its_own_node_until_a_slow_cloud_sends_the_old_secret():
    bucket = FakeTier()
    async with Cluster(1, cloud=lambda index: bucket) as cluster:
        (node,) = cluster.nodes
        await draw(node, b"old")
        await asyncio.sleep(10)
        node.store.memory.remove(KEY.packed)
        bucket.gate.clear()
        await draw(node, b"new")
        single = (await node.reads.get(KEY.digest, QUERY, "")).found
        batched = (await node.reads.get_many([KEY.digest], QUERY, "")).found[KEY.digest]
        assert [(read(each.payload), each.source) for each in (single, batched)] == [(b"new", Source.ENCODER)] * 2
        bucket.gate.set()
        await asyncio.sleep(1)
        assert read((await node.reads.get(KEY.digest, QUERY, "")).found.payload) == b"old"


@pytest.mark.parametrize("gap_s", [0, 0.0005, 0.01])
@in_virtual_time
async def test_replicas_agree_after_simultaneous_draws(gap_s):
    async with Cluster(4) as cluster:
        first, second = outsiders = list_outsiders(cluster)
        drawing = asyncio.ensure_future(draw(first, b"first"))
        await asyncio.sleep(gap_s)
        await asyncio.gather(drawing, draw(second, b"second"))
        await asyncio.sleep(1)
        assert len({read(node.store.peek(KEY.packed)) for node in cluster.nodes if node not in outsiders}) == 1


@pytest.mark.parametrize(("is_deleted", "expected"), [(False, [b"new"] * 2), (True, [])])
@in_virtual_time
async def test_secret_is_stored_during_an_outage_unless_it_was_deleted_meanwhile(is_deleted, expected):
    bucket = FakeTier()
    async with Cluster(2, cloud=lambda index: bucket) as cluster:
        bucket.gate.clear()
        assert (await draw(cluster.nodes[0], b"new")).copies
        if is_deleted:
            await cluster.nodes[1].writes.delete([KEY.digest])
        await asyncio.sleep(2 * SEARCH_TIMEOUT_S)
        assert list_stored(cluster) == expected
        bucket.gate.set()


@in_virtual_time
async def test_deleted_draft_is_not_served():
    async with Cluster(4) as cluster:
        node, _ = list_outsiders(cluster)
        cluster.network.slow_down(node.name, 0.3)
        await draw(node, b"new")
        deleting = asyncio.ensure_future(node.writes.delete([KEY.digest]))
        await asyncio.sleep(0.01)
        assert (await node.reads.get(KEY.digest, FeatureQuery(ENCODER.name, ENCODER.version), "")).found is None
        await deleting


@in_virtual_time
async def test_other_fills_still_replace_each_other():
    async with Cluster(2) as cluster:
        await draw(cluster.nodes[0], b"old", field="sealed")
        await draw(cluster.nodes[1], b"new", field="sealed")
        assert list_stored(cluster, "sealed") == [b"new"] * 2


@in_virtual_time
async def test_secret_beyond_the_limit_is_dropped(monkeypatch):
    monkeypatch.setattr(secret_drafts, "DRAFTS_MAX", 1)
    async with Cluster(2) as cluster:
        node, other_key = cluster.nodes[0], FeatureKey(b"x" * 32, ENCODER)
        results = await asyncio.gather(draw(node, b"kept"), draw(node, b"dropped", other_key))
        assert [result.is_overtaken for result in results] == [False, True]
        assert (list_stored(cluster), other_key.packed in node.store) == ([b"kept"] * 2, False)


async def test_result_that_is_forgotten_under_a_draft_does_not_return_under_the_old_secret(cluster, serve, tmp_path):
    node = await cluster.start(cloud=(bucket := FakeTier()))
    await serve(node)
    Image.new("RGB", (8, 8)).save(photo := tmp_path / "photo.png")
    results = itertools.count()
    cache = SyncClient(node.url)
    embed = cached(lambda path, crop: next(results), name="embed", version="1", client=cache, ignore="results")
    assert await asyncio.to_thread(embed, photo, 1) == 0
    await asyncio.to_thread(cache.stats)  # Until its fills are acknowledged, the client serves them itself.
    await wait_until(lambda: len(bucket.entries) == 3)  # The result, its secret and the first origin.
    for key in bucket.entries:
        if key.startswith(digest_of(photo.read_bytes())):
            node.store.memory.remove(key)
    bucket.gate.clear()
    assert await asyncio.to_thread(embed, photo, 1) == 1
    forgetting = asyncio.ensure_future(asyncio.to_thread(embed.recompute, photo, 1))
    await wait_until(lambda: len(node.order.tombstones))
    bucket.gate.set()
    assert await forgetting == 2
    assert await asyncio.to_thread(embed, photo, 1) == 2
    await asyncio.to_thread(cache.close)
