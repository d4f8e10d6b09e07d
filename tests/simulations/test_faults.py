"""Individual network and device faults from the table in tests/FAULTS.md."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest
from edgecache.node.discovery.membership import MemberState
from edgecache.protocol import payload as payloads
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.virtual_time import in_virtual_time

IMAGE = b"a photograph"


def large(version: str = "1") -> payloads.Payload:
    """Return a 12 MB payload, which takes 0.1 s on the simulated LAN."""
    key = FeatureKey(digest_of(IMAGE), EncoderIdentity.declared("mine", version))
    array = np.random.default_rng(1).standard_normal((3000, 1000), dtype=np.float32)
    return payloads.encode(array, key, codec=payloads.Codec.FLOAT32)


@pytest.mark.parametrize("seed", range(4))
def test_peer_crash_during_transfer_causes_no_error(seed: int) -> None:
    @in_virtual_time
    async def scenario() -> None:
        async with Cluster(4, seed=seed, encoder=lambda index: None) as cluster:
            payload = large()
            await cluster.nodes[0].writes.put(payload)
            await asyncio.sleep(1)
            holders = [index for index in range(4) if payload.key.packed in cluster.nodes[index].store]
            requester = next(index for index in range(4) if index not in holders)
            get_task = asyncio.ensure_future(cluster.nodes[requester].lookup.find_and_count(payload.key))
            await asyncio.sleep(0.03)
            assert not get_task.done()
            first = next(index for index in holders if cluster.nodes[index].stats.bytes_out)  # This holder is sending.
            await cluster.crash(first)
            found = await get_task
            assert found is not None
            assert found.source is Source.PEER
            assert found.node != f"n{first}"
            assert found.payload.with_stamp(0).data == payload.data

    scenario()


@in_virtual_time
async def test_encoder_takes_over_when_last_replica_dies() -> None:
    encoder = ModeledEncoder(tokens=2000, dim=1000)
    async with Cluster(2, copies=1, encoder=lambda index: encoder) as cluster:
        key = cluster.key(IMAGE)
        found = await cluster.nodes[1].lookup.find_and_count(key, IMAGE)
        assert found is not None
        for node in cluster.nodes:
            if node.name != "n1":
                node.store.remove(key.packed)
        cluster.nodes[1].store.put(found.payload)
        get_task = asyncio.ensure_future(cluster.nodes[0].lookup.find_and_count(key, IMAGE))
        await asyncio.sleep(0.005)
        await cluster.crash(1)
        result = await get_task
        assert result is not None
        assert result.payload.data == found.payload.data


@pytest.mark.parametrize("seed", range(3))
def test_one_way_partition_marks_no_node_dead(seed: int) -> None:
    @in_virtual_time
    async def scenario() -> None:
        async with Cluster(5, seed=seed) as cluster:
            await asyncio.sleep(5)
            cluster.network.cut_one_way("n0", "n1")
            seen: set[MemberState] = set()
            ring_changes = 0
            before = {node.name: node.membership.version for node in cluster.nodes}
            for _ in range(600):
                await asyncio.sleep(0.1)
                for node in cluster.nodes:
                    seen |= {member.state for member in node.membership.all()}
            ring_changes = sum(node.membership.version - before[node.name] for node in cluster.nodes)
            assert MemberState.DEAD not in seen
            assert ring_changes == 0, "the ring did not change"
            result = await cluster.nodes[0].lookup.find_and_count(cluster.key(IMAGE), IMAGE)
            assert result is not None
            for node in cluster.nodes:
                assert await node.lookup.find_and_count(cluster.key(IMAGE)) is not None

    scenario()


@in_virtual_time
async def test_features_invalidated_in_flight_are_not_stored() -> None:
    async with Cluster(3) as cluster:
        key = cluster.key(IMAGE)
        encoding = asyncio.ensure_future(cluster.nodes[0].lookup.find_and_count(key, IMAGE))
        await asyncio.sleep(0.03)
        await cluster.nodes[1].invalidator.invalidate("modelled", "2", immediately=True)
        await encoding
        await asyncio.sleep(2)
        assert not any(key.packed in node.store for node in cluster.nodes)


@in_virtual_time
async def test_late_response_with_outdated_version_is_not_stored() -> None:
    async with Cluster(3, copies=1, encoder=lambda index: None) as cluster:
        payload = large()
        await cluster.nodes[0].writes.put(payload)
        requester = next(node for node in cluster.nodes if payload.key.packed not in node.store)
        get_task = asyncio.ensure_future(requester.lookup.find_and_count(payload.key))
        await asyncio.sleep(0.03)
        assert not get_task.done()
        await requester.invalidator.invalidate("mine", "2")
        await get_task
        assert not any(payload.key.packed in node.store for node in cluster.nodes)


@in_virtual_time
async def test_lossy_link_loses_no_entries_or_members() -> None:
    from dataclasses import replace

    lossy = replace(LINKS["lan"], loss=0.05)
    async with Cluster(4, link=lambda index: lossy) as cluster:
        for number in range(50):
            image = b"photograph %d" % number
            assert await cluster.nodes[number % 4].lookup.find_and_count(cluster.key(image), image) is not None
        await asyncio.sleep(60)
        for number in range(50):
            for node in cluster.nodes:
                assert await node.lookup.find_and_count(cluster.key(b"photograph %d" % number)) is not None
        assert all(member.state is MemberState.ALIVE for node in cluster.nodes for member in node.membership.all())
