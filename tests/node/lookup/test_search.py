"""Tests for single-key searches of peers and the cloud."""

from __future__ import annotations

import pytest
from edgecache.compat import aio
from edgecache.node.lookup.results import LookupScope
from edgecache.protocol import payload as payloads
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster, LocalNode, wait_until
from tests.fakes import OWN, FakeTier, features_of

IMAGE = b"image"
KEY = FeatureKey(digest_of(IMAGE), OWN)
PAYLOAD = payloads.encode(features_of(IMAGE), KEY)


async def start_six(cluster: LocalCluster, **options) -> tuple[LocalNode, list[LocalNode], LocalNode]:
    """Return a node to query, the replicas of `KEY` among its five peers, and a peer that is not a replica."""
    node = await cluster.start(**options)
    peers = {peer.id: peer for peer in [await cluster.start(name) for name in "abcde"]}
    await cluster.join(node, *peers.values())
    replicas = [peers.pop(holder) for holder in node.peer_selector.replicas_of(KEY.packed) if holder != node.id]
    return node, replicas, peers.popitem()[1]


@pytest.mark.parametrize("is_holder", [True, False])
@in_virtual_time
async def test_a_key_is_found_on_a_holder_or_another_node_that_lists_it(is_holder: bool) -> None:
    async with LocalCluster() as cluster:
        node, replicas, other = await start_six(cluster)
        peer = replicas[-1] if is_holder else other
        peer.store.put(PAYLOAD)
        if not is_holder:
            await wait_until(lambda: node.peers.reported_holders(KEY.packed))
        assert await node.lookup.locate(KEY) == (Source.PEER, peer.name)
        found = await node.lookup.find_and_count(KEY)
        assert (found.payload.data, found.source, found.node) == (PAYLOAD.data, Source.PEER, peer.name)


@in_virtual_time
async def test_a_key_is_found_on_a_node_whose_key_list_has_not_arrived() -> None:
    async with LocalCluster() as cluster:
        node, _, other = await start_six(cluster)
        other.store.put(PAYLOAD)
        assert other.id in node.peers.unsynced_peers()
        assert await node.lookup.locate(KEY) == (Source.PEER, other.name)
        assert (await node.lookup.find_and_count(KEY)).node == other.name


@in_virtual_time
async def test_cloud_is_queried_last_and_only_if_allowed() -> None:
    async with LocalCluster() as cluster:
        node, _, _ = await start_six(cluster, cloud=(cloud := FakeTier()))
        cloud.entries[KEY.packed] = bytes(PAYLOAD.data)
        assert await node.lookup.find_and_count(KEY, scope=LookupScope.CLUSTER) is None
        assert cloud.reads == []
        found = await node.lookup.find_and_count(KEY)
        assert (found.source, found.node) == (Source.CLOUD, node.name)


@in_virtual_time
async def test_unacceptable_payload_is_ignored() -> None:
    async with LocalCluster() as cluster:
        node, replicas, _ = await start_six(cluster)
        replicas[0].store.put(PAYLOAD)
        assert await node.lookup.find_and_count(KEY, min_fidelity=1.0) is None
        assert await node.lookup.find_and_count(KEY) is not None


@in_virtual_time
async def test_a_node_with_an_encoder_encodes_if_no_node_has_the_features() -> None:
    async with LocalCluster() as cluster:
        node, _, _ = await start_six(cluster)
        async with aio.timeout(10.0):
            found = await node.lookup.find_and_count(KEY, IMAGE)
        assert (found.source, node.encoder.images) == (Source.ENCODER, [IMAGE])


async def test_unused_lease_is_released(node: LocalNode) -> None:
    """A lone node owns every key, so it grants the lease to itself."""

    async def fail(image: bytes) -> None:
        assert node.leases.is_leased(KEY.packed)
        raise RuntimeError("the encoder failed")

    node.encoder.encode = fail
    with pytest.raises(RuntimeError, match="the encoder failed"):
        await node.lookup.find_and_count(KEY, IMAGE)
    assert not node.leases.is_leased(KEY.packed)


@in_virtual_time
async def test_cloud_hit_does_not_wait_for_a_replica_that_is_known_to_be_unresponsive() -> None:
    async with LocalCluster() as cluster:
        node, replicas, _ = await start_six(cluster, cloud=(cloud := FakeTier()))
        cloud.entries[KEY.packed] = bytes(PAYLOAD.data)
        hung = replicas[0]
        cluster.network.freeze(hung.host)
        assert await node.roster.connections.ping(hung.id, 0.5) is None
        async with aio.timeout(0.1):
            assert (await node.lookup.find_and_count(KEY)).source is Source.CLOUD
        cluster.network.thaw(hung.host)
