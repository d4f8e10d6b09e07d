"""Nodes agree on each encoder's feature dimension, liveness and eviction from the registry."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest
from edgecache.node.encoders.manager import RETIRE_INTERVAL_S
from edgecache.node.node import Node
from edgecache.node.validity.versions.errors import AmbiguousEncoder, DimensionMismatch
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.virtual_time import in_virtual_time

ENCODER = EncoderIdentity.declared("mine", "1")


async def put(node: Node, image: bytes, dim: int) -> FeatureKey:
    """Put features as the HTTP API does."""
    key = FeatureKey(digest_of(image), ENCODER)
    payload = payloads.encode(np.ones((1, dim), np.float32), key)
    await node.encoders.announce(ENCODER, dim)
    await node.writes.put(payload)
    node.versions.registry.register_payload(payload)
    return key


def dimensions(cluster: Cluster) -> set[int]:
    return {node.versions.registry.dimension(ENCODER).dim for node in cluster.nodes}


@in_virtual_time
async def test_first_external_dimension_applies_cluster_wide() -> None:
    async with Cluster(5, strict_width=True) as cluster:
        await put(cluster.nodes[0], b"first", 512)
        for node in cluster.nodes:
            with pytest.raises(DimensionMismatch, match="512"):
                await node.encoders.announce(ENCODER, 768)
        newcomer = await cluster.join()
        await cluster.wait_until(cluster.membership_converged)
        await cluster.wait_until(lambda: dimensions(cluster) == {512})
        with pytest.raises(DimensionMismatch):
            await newcomer.encoders.announce(ENCODER, 768)


@in_virtual_time
async def test_concurrent_first_dimensions_converge() -> None:
    async with Cluster(5) as cluster:
        first, second = cluster.nodes[:2]
        keys = await asyncio.gather(put(first, b"one", 512), put(second, b"other", 768))
        await cluster.wait_until(lambda: dimensions(cluster) == {768})
        await asyncio.sleep(60)
        assert dimensions(cluster) == {768}
        for node in cluster.nodes:
            found = [await node.lookup.find_and_count(key) for key in keys]
            assert [hit.payload.dim for hit in found if hit is not None] == [512, 768]


@in_virtual_time
async def test_conflicting_dimensions_converge_after_partition() -> None:
    async with Cluster(4) as cluster:
        for left in ("n0", "n1"):
            for right in ("n2", "n3"):
                cluster.network.cut(left, right)
        await asyncio.sleep(20)
        for number in range(9):
            await put(cluster.nodes[0], b"left %d" % number, 512)
        await put(cluster.nodes[2], b"right", 768)
        cluster.network.heal()
        await cluster.wait_until(cluster.membership_converged)
        await cluster.wait_until(lambda: dimensions(cluster) == {512})  # More entries have this dimension.


@in_virtual_time
async def test_deleted_encoder_name_accepts_new_dimension() -> None:
    async with Cluster(5, strict_width=True) as cluster:
        key = await put(cluster.nodes[0], b"first", 512)
        await cluster.nodes[1].writes.delete([key.digest])
        await put(cluster.nodes[2], b"second", 768)
        await cluster.wait_until(lambda: dimensions(cluster) == {768})
        with pytest.raises(DimensionMismatch, match="768"):
            await cluster.nodes[0].encoders.announce(ENCODER, 512)


@in_virtual_time
async def test_isolated_node_does_not_set_conflicting_dimension() -> None:
    async with Cluster(5, strict_width=True) as cluster:
        key = await put(cluster.nodes[0], b"first", 512)
        isolated = next(node for node in cluster.nodes if key.packed not in node.store)
        for other in cluster.nodes:
            if other is not isolated:
                cluster.network.cut(isolated.name, other.name)
        await cluster.wait_until(lambda: isolated.membership.size == 1)
        with pytest.raises(DimensionMismatch, match="512"):
            await isolated.encoders.announce(ENCODER, 768)


@in_virtual_time
async def test_invalidation_frees_superseded_versions() -> None:
    async with Cluster(3) as cluster:
        await put(cluster.nodes[0], b"first", 512)
        await cluster.nodes[1].invalidator.invalidate("mine", "2")
        await cluster.nodes[1].invalidator.invalidate("mine", "1")
        await put(cluster.nodes[2], b"second", 768)
        await cluster.wait_until(lambda: dimensions(cluster) == {768})


@in_virtual_time
async def test_only_unused_encoders_are_evicted() -> None:
    async with Cluster(5) as cluster:
        key = await put(cluster.nodes[0], b"first", 512)
        await asyncio.sleep(20 * RETIRE_INTERVAL_S)
        assert all(ENCODER in node.versions.registry.known() for node in cluster.nodes)
        await cluster.nodes[1].writes.delete([key.digest])
        await cluster.wait_until(
            lambda: all(ENCODER not in node.versions.registry.known() for node in cluster.nodes), 80
        )
        await asyncio.sleep(10 * RETIRE_INTERVAL_S)
        modelled = cluster.key(b"").encoder
        assert [node.versions.registry.known() for node in cluster.nodes] == [[modelled]] * 5
        await put(cluster.nodes[3], b"again", 768)
        assert all(ENCODER in node.versions.registry.known() for node in cluster.nodes)


@in_virtual_time
async def test_encoder_of_dead_device_is_retained() -> None:
    async with Cluster(3, copies=1) as cluster:
        key = await put(cluster.nodes[0], b"first", 512)
        holders = [index for index, node in enumerate(cluster.nodes) if key.packed in node.store]
        for index in holders[:2]:
            await cluster.crash(index)
        survivor = next(node for index, node in enumerate(cluster.nodes) if cluster.is_running(index))
        survivor.local_writer.delete_unstamped([key.digest])
        await asyncio.sleep(20 * RETIRE_INTERVAL_S)
        assert ENCODER in survivor.versions.registry.known()


@in_virtual_time
async def test_ambiguous_name_resolves_to_running_fine_tune() -> None:
    tuned, retuned = ModeledEncoder(dim=8), ModeledEncoder(dim=16)  # one name, one version
    async with Cluster(3, encoder=lambda index: (tuned, retuned, None)[index]) as cluster:
        first, second = tuned.known.identity, retuned.known.identity
        third = cluster.nodes[2]
        result = await cluster.nodes[0].lookup.find_and_count(FeatureKey(digest_of(b"image"), first), b"image")
        assert result is not None
        await cluster.wait_until(lambda: len(third.versions.registry.known()) == 2)
        await third.encoders.refresh_usage()
        with pytest.raises(AmbiguousEncoder, match="2 encoders"):
            third.versions.resolver.resolve("modelled", None)
        await cluster.leave(0)
        await cluster.wait_until(lambda: third.membership.size == 2)
        await third.encoders.refresh_usage()
        assert (
            third.versions.resolver.resolve("modelled", None)
            == third.versions.resolver.resolve("modelled", "1")
            == second
        )
        by_fingerprint = third.versions.resolver.resolve("modelled", first.version_with(8))
        found = await third.lookup.find_and_count(FeatureKey(digest_of(b"image"), by_fingerprint))
        assert found is not None
        assert found.payload.data == result.payload.data


@in_virtual_time
async def test_promoted_fine_tune_replaces_the_other() -> None:
    tuned, retuned = ModeledEncoder(dim=8), ModeledEncoder(dim=16)
    async with Cluster(3, encoder=lambda index: (tuned, retuned, None)[index]) as cluster:
        keys = [FeatureKey(digest_of(b"image"), encoder.known.identity) for encoder in (tuned, retuned)]
        for node, key in zip(cluster.nodes, keys, strict=False):
            await node.lookup.find_and_count(key, b"image")
        third = cluster.nodes[2]
        await cluster.wait_until(lambda: len(third.versions.registry.known()) == 2)
        await third.invalidator.invalidate("modelled", keys[1].encoder.version_with(8), immediately=True)
        assert [await third.lookup.find_and_count(key) is not None for key in keys] == [False, True]


@in_virtual_time
async def test_a_new_member_learns_more_encoders_than_fit_in_one_message() -> None:
    async with Cluster(1, encoder=lambda index: None) as cluster:
        for number in range(150):
            key = FeatureKey(digest_of(b"image"), EncoderIdentity.declared(f"n{number}", "1"))
            await cluster.nodes[0].encoders.announce(key.encoder, 8)
            await cluster.nodes[0].writes.put(payloads.encode(np.ones((1, 8), np.float32), key))
        registry = (await cluster.join()).versions.registry
        await cluster.wait_until(lambda: len(registry.known()) == 150, 30)
