"""Tests for background prefetching."""

from __future__ import annotations

import asyncio
import time

import numpy as np
import pytest
from edgecache.node.peers.peers import Reply
from edgecache.node.prefetch.feed import PENDING_MAX
from edgecache.node.prefetch.runner import PrefetchRunner
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.protocol.payload import Payload

from tests.fakes import OWN, FakeNode, FakeTier

TOUR = [
    payloads.encode(np.full((4, 8), number, np.float32), FeatureKey(digest_of(bytes([number])), OWN))
    for number in range(1, 6)
]
NEXT = TOUR[1]


def _walk(node: FakeNode) -> PrefetchRunner:
    """A camera on its tour for the fourth time, of which `NEXT` is not in memory any more."""
    prefetching = PrefetchRunner(node.store, node.selector, node.writer, now=time.monotonic, hour=lambda: 9)
    for view in TOUR:
        node.store.put(view)
    for _ in range(3):
        for view in TOUR:
            prefetching.on_request("camera", view.key.packed)
    node.store.remove(NEXT.key.packed)
    return prefetching


async def _comes(node: FakeNode, key: bytes) -> bool:
    for _ in range(100):
        if node.store.peek(key) is not None:
            return True
        await asyncio.sleep(0)
    return False


def _put(node: FakeNode, place: str, payload: Payload) -> None:
    if place == "peer":
        node.peers.entries = {"neighbour": {payload.key.packed: payload}}
    else:
        tier = node.store.disk if place == "disk" else node.store.cloud
        assert tier is not None
        tier.tier.put(payload.key.packed, payload.data)


@pytest.mark.parametrize("place", ["peer", "disk", "cloud"])
async def test_prefetch_searches_all_tiers_without_counting_a_request(place: str) -> None:
    node = FakeNode(disk=FakeTier(), cloud=FakeTier())
    prefetching = _walk(node)
    _put(node, place, NEXT)
    prefetching.on_request("camera", TOUR[0].key.packed)
    assert node.store.peek(NEXT.key.packed) is None
    assert await _comes(node, NEXT.key.packed)
    assert (node.stats.requests, sum(node.stats.hits.values())) == (0, 0)
    await prefetching.close()


async def test_prefetch_does_not_resurrect_deleted_features(node: FakeNode) -> None:
    prefetching = _walk(node)
    _put(node, "peer", NEXT)
    asked, may_answer, answer = asyncio.Event(), asyncio.Event(), node.peers.get

    async def get(node: str, key: bytes, timeout_s: float) -> Reply | None:
        asked.set()
        await may_answer.wait()
        return await answer(node, key, timeout_s)

    node.peers.get = get  # type: ignore[method-assign]
    prefetching.on_request("camera", TOUR[0].key.packed)
    await asked.wait()
    node.writer.delete_unstamped([NEXT.key.digest])
    may_answer.set()
    assert not await _comes(node, NEXT.key.packed)
    await prefetching.close()


async def test_recent_hits_are_reported_in_request_order(node: FakeNode) -> None:
    for number in range(PENDING_MAX + 1):
        node.lookup.memory_reader().record_hits([NEXT.key.packed], f"camera {number}")
    assert node.streams == []
    await node.lookup.get(NEXT.key, stream="door")
    assert node.streams == [*(f"camera {number}" for number in range(2, PENDING_MAX + 1)), "door"]
