"""The lookup before an upload delays a miss by at most a tenth of an encode."""

import asyncio
from contextlib import asynccontextmanager

import numpy as np
import pytest
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.peers.work_sharing.offer_table import DelegationPolicy
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import ClusterOverloaded
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.simulations.machines.links import parse_link
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.simulations.timed_encoders import ENCODE_S, fill_queue, send, start

IMAGE = b"photograph"
BUDGET_S = ENCODE_S / 10
DELAY_S = 0.08


@asynccontextmanager
async def start_pair(*, has_encoder=True, link="lan", shape=(4, 8)):
    options = {"delegate": DelegationPolicy.NEVER, "link": lambda index: parse_link(link)}
    async with start(has_encoder, True, shape=shape, **options) as cluster:
        await asyncio.sleep(20)
        yield cluster


def store_on_peer(cluster, key=None, shape=(4, 8)):
    features = np.random.default_rng(0).standard_normal(shape, np.float32)
    cluster.nodes[1].store.put(payloads.encode(features, key or cluster.key(IMAGE)))


async def look_up(cluster, image=IMAGE, **options):
    """Return whether the lookup hit, and its time."""
    now = asyncio.get_running_loop().time
    started = now()
    query = FeatureQuery(**{"wait_s": 0, "has_image": True, **options})
    result = await cluster.nodes[0].reads.get(digest_of(image), query, "door")
    return result.found is not None, now() - started


@pytest.mark.parametrize("options", [{}, {"wait_s": None}, {"reuse": 0.9}])
@in_virtual_time
async def test_link_that_has_just_slowed_gets_the_budget_and_no_blame(options):
    async with start_pair() as cluster:
        reader, peer = cluster.nodes
        cluster.network.slow_down(peer.name, DELAY_S)
        for number in range(10):
            assert await look_up(cluster, b"%d" % number, **options) == (False, pytest.approx(BUDGET_S))
        assert reader.peer_selector.is_available(peer.id)
        assert reader.peer_selector.costs.failure_rate(0, peer.id) == 0


@pytest.mark.parametrize("is_stored", [False, True])
@in_virtual_time
async def test_lookup_that_gives_up_and_its_upload_count_as_one_request(is_stored):
    async with start_pair() as cluster:
        stats = cluster.nodes[0].stats
        requests, misses = stats.requests, stats.misses
        cluster.network.slow_down("n1", DELAY_S)
        if is_stored:
            store_on_peer(cluster)
        assert not (await look_up(cluster))[0]
        assert (await send(cluster, 0, IMAGE)).source is (Source.PEER if is_stored else Source.ENCODER)
        assert (stats.requests - requests, stats.misses - misses) == (1, int(not is_stored))


@in_virtual_time
async def test_peer_that_is_known_to_be_too_far_is_left_to_the_race_at_once():
    async with start_pair(link="lan:delay_ms=80") as cluster:
        assert await look_up(cluster) == (False, 0)


@in_virtual_time
async def test_new_entry_that_is_arriving_may_finish():
    async with start_pair(link="lan:mbit=8", shape=(200, 1000)) as cluster:
        store_on_peer(cluster, shape=(200, 1000))
        assert await look_up(cluster) == (True, pytest.approx(0.2, rel=0.2))


@in_virtual_time
async def test_another_entry_that_is_arriving_earns_no_time():
    async with start_pair(link="lan:mbit=8") as cluster:
        other = FeatureKey(bytes(32), EncoderIdentity.declared("mine", "1"))
        store_on_peer(cluster, other, (1000, 1000))
        download = asyncio.ensure_future(cluster.nodes[0].lookup.find_and_count(other))
        await asyncio.sleep(0.1)
        assert await look_up(cluster) == (False, pytest.approx(BUDGET_S))
        assert await download


@pytest.mark.parametrize("reason", ["listed", "unknown list", "no encoder", "no image"])
@in_virtual_time
async def test_other_lookups_wait_for_the_peer(reason):
    async with start_pair(has_encoder=reason != "no encoder") as cluster:
        peers = cluster.nodes[0].peer_selector.peers
        store_on_peer(cluster)
        if reason == "listed":
            await peers.refresh_key_list(cluster.nodes[1].id)
        if reason == "unknown list":
            peers.has_complete_list = lambda node: False
        cluster.network.slow_down("n1", DELAY_S)
        _, (is_hit, _) = await asyncio.gather(look_up(cluster), look_up(cluster, has_image=reason != "no image"))
        assert is_hit


@pytest.mark.parametrize("is_stored", [False, True])
@in_virtual_time
async def test_refusal_waits_for_the_peers_and_counts_once(is_stored):
    async with start_pair(link="lan:delay_ms=150") as cluster:
        reader = cluster.nodes[0]
        images = (b"%03d" % number for number in range(50))
        # If the peer owned the key, asking it about the lease would also find the entry.
        image = next(image for image in images if reader.peer_selector.is_owner(cluster.key(image).packed))
        queued = fill_queue(cluster, 0)
        await asyncio.sleep(0.01)
        requests = reader.stats.requests
        upload = {"needed_by": asyncio.get_running_loop().time() + 2, "image_bytes": len(image)}
        if is_stored:
            store_on_peer(cluster, cluster.key(image))
            assert (await look_up(cluster, image, **upload))[0]
        else:
            with pytest.raises(ClusterOverloaded):
                await look_up(cluster, image, **upload)
        assert reader.stats.requests == requests + 1
        await queued
