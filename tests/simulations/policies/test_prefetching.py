"""Prefetching on real nodes and on the edge vision workload."""

from __future__ import annotations

import asyncio

import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.policy import NO_HINTS, EvictionHints
from edgecache.node.prefetch.forecasts import Forecast, PrefetchPlanner
from edgecache.protocol.features import Source
from edgecache.protocol.payload import Payload
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.virtual_time import in_virtual_time
from edgecache.simulations.policies.prefetching import run
from edgecache.simulations.workloads.edge_vision import EdgeVision

from tests.fakes import FakeTier

TOUR = [b"view %d" % view for view in range(30)]


async def toured(cluster: Cluster) -> list[Source]:
    """Request a camera's tour on node 0, a view a second; returns the source of each answer."""
    sources = []
    for image in TOUR:
        found = await cluster.nodes[0].lookup.get(cluster.key(image), image, stream="camera")
        assert found is not None
        sources.append(found.source)
        await asyncio.sleep(1)
    return sources


@in_virtual_time
async def test_eviction_policy_receives_stream_and_hour(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Cluster(1) as cluster:
        memory, heard = cluster.nodes[0].store.memory, []
        put = memory.put

        def hear(payload: Payload, facts: EvictionHints = NO_HINTS) -> bool:
            heard.append((facts.stream, facts.hour))
            return put(payload, facts)

        monkeypatch.setattr(memory, "put", hear)
        for image, stream in ((b"one", "gate"), (b"two", "yard")):
            await cluster.nodes[0].lookup.get(cluster.key(image), image, stream=stream)
            await asyncio.sleep(3600)
    (gate, first), (yard, second) = heard
    assert (gate, yard) == (0, 1)
    assert first is not None
    assert second == (first + 1) % 24


def forget_in_memory(cluster: Cluster) -> None:
    store = cluster.nodes[0].store
    for held in store.memory:
        store.memory.remove(held.key.packed)


@in_virtual_time
async def test_tour_is_prefetched_from_disk() -> None:
    disk = FakeTier()
    async with Cluster(1, disk=lambda index: disk) as cluster:
        for _ in range(3):
            await toured(cluster)
            forget_in_memory(cluster)
        assert (await toured(cluster)).count(Source.MEMORY) >= 27
        counts = cluster.nodes[0].counters()["prefetch"]["sequence"]
        assert counts["used"] >= 27
        assert counts["pays"]


@in_virtual_time
async def test_tour_is_prefetched_from_peers() -> None:
    async with Cluster(3) as cluster:
        for _ in range(3):
            await toured(cluster)
            forget_in_memory(cluster)
        sources = await toured(cluster)
        assert sources.count(Source.MEMORY) >= 27
        assert cluster.nodes[0].stats.encodes == len(TOUR)


@in_virtual_time
async def test_deleted_features_are_not_prefetched() -> None:
    disk = FakeTier()
    async with Cluster(1, disk=lambda index: disk) as cluster:
        for _ in range(3):
            await toured(cluster)
        node, gone = cluster.nodes[0], cluster.key(TOUR[5])
        await node.writes.delete([gone.packed])
        forget_in_memory(cluster)
        for image in TOUR[:5]:
            await node.lookup.get(cluster.key(image), stream="camera")
            await asyncio.sleep(1)
        assert gone.packed not in node.store


@in_virtual_time
async def test_request_does_not_wait_for_prefetches() -> None:
    disk = FakeTier()
    async with Cluster(1, disk=lambda index: disk, encoder=lambda index: ModeledEncoder(encode_s=0.0)) as cluster:
        for _ in range(3):
            await toured(cluster)
        node, loop = cluster.nodes[0], asyncio.get_running_loop()
        first = cluster.key(TOUR[0])
        for held in node.store.memory:
            if held.key.packed != first.packed:
                node.store.memory.remove(held.key.packed)
        disk.gate.clear()
        started = loop.time()
        assert await node.lookup.get(first, stream="camera") is not None
        assert loop.time() == started
        await asyncio.sleep(0.01)
        assert disk.reading > 0, "the next views are on their way"
        disk.gate.set()


@in_virtual_time
async def test_features_that_arrive_after_the_request_are_found() -> None:
    disk = FakeTier()
    async with Cluster(1, disk=lambda index: disk) as cluster:
        node, key = cluster.nodes[0], cluster.key(TOUR[0])
        made = await node.lookup.get(key, TOUR[0])
        assert made is not None
        node.store.memory.remove(key.packed)
        request = asyncio.ensure_future(node.lookup.get(key))
        asyncio.get_running_loop().call_soon(node.store.memory.put, made.payload)  # before its search begins
        found = await request
        assert found is not None
        assert found.source is Source.MEMORY


def test_prefetching_adds_hits_on_the_edge_vision_workload() -> None:
    looks = list(EdgeVision(days=1, cameras=2).requests(7))
    capacity = sum({look.key: look.size for look in looks}.values()) // 5
    alone = run(looks, capacity, LRU())
    ahead = run(looks, capacity, LRU(), PrefetchPlanner(capacity))
    assert ahead.hit_ratio > alone.hit_ratio + 0.02
    for forecast in Forecast:
        assert 0 < ahead.prefetch_hits[forecast] <= ahead.issued[forecast]
