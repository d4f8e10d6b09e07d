"""Prefetching on real nodes."""

from __future__ import annotations

import asyncio

import pytest
from edgecache.node.eviction.policy import NO_HINTS, EvictionHints
from edgecache.protocol.features import Source
from edgecache.protocol.payload import Payload
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.fakes import FakeTier

TOUR = [b"view %d" % view for view in range(30)]


async def request_tour(cluster: Cluster) -> list[Source]:
    """Request a camera's tour on node 0 at one view per second, and return the source of each response."""
    sources = []
    for image in TOUR:
        found = await cluster.nodes[0].lookup.find_and_count(cluster.key(image), image, stream="camera")
        assert found is not None
        sources.append(found.source)
        await asyncio.sleep(1)
    return sources


@in_virtual_time
async def test_eviction_policy_receives_stream_and_hour(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Cluster(1) as cluster:
        memory, received = cluster.nodes[0].store.memory, []
        put = memory.put

        def record_put(payload: Payload, hints: EvictionHints = NO_HINTS, **options) -> bool:
            received.append((hints.stream, hints.hour))
            return put(payload, hints, **options)

        monkeypatch.setattr(memory, "put", record_put)
        await cluster.nodes[0].lookup.find_and_count(cluster.key(b"one"), b"one", stream="gate")
        await asyncio.sleep(3600)
        await cluster.nodes[0].lookup.find_and_count(cluster.key(b"two"), b"two", stream="yard")
    (gate, first), (yard, second) = received
    assert (gate, yard) == (0, 1)
    assert first is not None
    assert second == (first + 1) % 24


def evict_from_memory(cluster: Cluster) -> None:
    store = cluster.nodes[0].store
    for payload in store.memory:
        store.memory.remove(payload.key.packed)


@in_virtual_time
async def test_tour_is_prefetched_from_disk() -> None:
    disk = FakeTier()
    async with Cluster(1, disk=lambda index: disk) as cluster:
        for _ in range(3):
            await request_tour(cluster)
            evict_from_memory(cluster)
        assert (await request_tour(cluster)).count(Source.MEMORY) >= 27
        counts = cluster.nodes[0].status.counters()["prefetch"]["sequence"]
        assert counts["used"] >= 27
        assert counts["pays"]


@in_virtual_time
async def test_tour_is_prefetched_from_peers() -> None:
    async with Cluster(3) as cluster:
        for _ in range(3):
            await request_tour(cluster)
            evict_from_memory(cluster)
        sources = await request_tour(cluster)
        assert sources.count(Source.MEMORY) >= 27
        assert cluster.nodes[0].stats.encodes == len(TOUR)


@in_virtual_time
async def test_deleted_features_are_not_prefetched() -> None:
    disk = FakeTier()
    async with Cluster(1, disk=lambda index: disk) as cluster:
        for _ in range(3):
            await request_tour(cluster)
        node, deleted = cluster.nodes[0], cluster.key(TOUR[5])
        await node.writes.delete([deleted.packed])
        evict_from_memory(cluster)
        for image in TOUR[:5]:
            await node.lookup.find_and_count(cluster.key(image), stream="camera")
            await asyncio.sleep(1)
        assert deleted.packed not in node.store


@in_virtual_time
async def test_request_does_not_wait_for_prefetches() -> None:
    disk = FakeTier()
    async with Cluster(1, disk=lambda index: disk, encoder=lambda index: ModeledEncoder(encode_s=0.0)) as cluster:
        for _ in range(3):
            await request_tour(cluster)
        node, loop = cluster.nodes[0], asyncio.get_running_loop()
        first = cluster.key(TOUR[0])
        for payload in node.store.memory:
            if payload.key.packed != first.packed:
                node.store.memory.remove(payload.key.packed)
        disk.gate.clear()
        started = loop.time()
        assert await node.lookup.find_and_count(first, stream="camera") is not None
        assert loop.time() == started
        await asyncio.sleep(0.01)
        assert disk.reading > 0, "the next views are on their way"
        disk.gate.set()


@in_virtual_time
async def test_features_that_arrive_after_the_request_are_found() -> None:
    disk = FakeTier()
    async with Cluster(1, disk=lambda index: disk) as cluster:
        node, key = cluster.nodes[0], cluster.key(TOUR[0])
        encoded = await node.lookup.find_and_count(key, TOUR[0])
        assert encoded is not None
        node.store.memory.remove(key.packed)
        request = asyncio.ensure_future(node.lookup.find_and_count(key))
        asyncio.get_running_loop().call_soon(
            node.store.memory.put, encoded.payload
        )  # This runs before the lookup starts.
        found = await request
        assert found is not None
        assert found.source is Source.MEMORY
