"""Tests for background prefetching."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest
from edgecache.node.lookup.prefetch import runner
from edgecache.node.lookup.prefetch.feed import PENDING_MAX
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster, LocalNode
from tests.fakes import OWN, FakeTier
from tests.spies import watch

TOUR = [
    payloads.encode(np.full((4, 8), number, np.float32), FeatureKey(digest_of(bytes([number])), OWN))
    for number in range(1, 6)
]
NEXT = TOUR[1]


def train_prefetcher(node: LocalNode) -> None:
    """Report three rounds of a camera's tour, and then remove `NEXT` from the node."""
    for view in TOUR:
        node.store.put(view)
    for _ in range(3):
        for view in TOUR:
            node.prefetcher.on_request("camera", view.key.packed)
    node.store.remove(NEXT.key.packed)


@pytest.mark.parametrize("place", ["peer", "disk", "cloud"])
@in_virtual_time
async def test_prefetch_searches_all_tiers_without_counting_a_request(place: str) -> None:
    async with LocalCluster() as cluster:
        tiers = {"disk": FakeTier(), "cloud": FakeTier()}
        node = await cluster.start(**tiers)
        peer = await cluster.add_peer(node)
        train_prefetcher(node)
        if place == "peer":
            peer.store.put(NEXT)
        else:
            tiers[place].put(NEXT.key.packed, NEXT.data)
        node.prefetcher.on_request("camera", TOUR[0].key.packed)
        assert node.store.peek(NEXT.key.packed) is None
        await asyncio.sleep(0.1)
        assert node.store.peek(NEXT.key.packed) is not None
        assert (node.stats.requests, sum(node.stats.hits.values())) == (0, 0)


@in_virtual_time
async def test_prefetch_does_not_resurrect_deleted_features() -> None:
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        train_prefetcher(node)
        peer.store.put(NEXT)
        cluster.network.freeze(peer.host)
        node.prefetcher.on_request("camera", TOUR[0].key.packed)
        await asyncio.sleep(0.01)
        node.local_writer.delete_unstamped([NEXT.key.digest])
        cluster.network.thaw(peer.host)
        await asyncio.sleep(0.1)
        assert node.stats.bytes_in == NEXT.nbytes
        assert node.store.peek(NEXT.key.packed) is None


async def test_recent_hits_are_reported_in_request_order(node: LocalNode, streams: list[str]) -> None:
    node.store.put(NEXT)
    for number in range(PENDING_MAX + 1):
        node.lookup.memory_reader().record_hits([NEXT.key.packed], f"camera {number}")
    assert streams == []
    await node.lookup.find_and_count(NEXT.key, stream="door")
    assert streams == [*(f"camera {number}" for number in range(2, PENDING_MAX + 1)), "door"]


@in_virtual_time
async def test_closing_cancels_the_fetches_in_flight(monkeypatch):
    async def hang(*arguments):
        await asyncio.Event().wait()

    monkeypatch.setattr(runner, "fetch_in_background", hang)
    async with LocalCluster() as cluster:
        train_prefetcher(node := await cluster.start())
        node.prefetcher.on_request("camera", TOUR[0].key.packed)
        await asyncio.sleep(1)
        await node.prefetcher.close()
        assert node.prefetcher.counters()["sequence"]["absent"] == 1


@in_virtual_time
async def test_prefetch_needs_memory_and_records_the_cost_of_its_transfer(monkeypatch):
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        await asyncio.sleep(100)
        train_prefetcher(node)
        peer.store.put(NEXT)
        stores = watch(monkeypatch, node.local_writer, "store")
        for capacity_bytes in 0, 1 << 20:
            assert not stores.called
            node.prefetcher.set_capacity(capacity_bytes)
            node.prefetcher.on_request("camera", TOUR[0].key.packed)
            await asyncio.sleep(0.1)
        assert 0 <= stores.call_args.kwargs["cost_s"] < 1
