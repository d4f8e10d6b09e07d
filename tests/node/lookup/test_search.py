"""Tests for single-key searches of peers and the cloud."""

from __future__ import annotations

import time

import numpy as np
import pytest
from edgecache.compat import aio
from edgecache.node.lookup.results import FoundFeatures, LookupScope
from edgecache.node.lookup.search import RemoteSearch, SearchState
from edgecache.protocol import payload as payloads
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey, digest_of

from tests.fakes import OWN, FakeNode, FakeTier

MADE = payloads.encode(np.ones((4, 8), np.float32), FeatureKey(digest_of(b"image"), OWN))
KEY = MADE.key.packed


def searching(node: FakeNode) -> RemoteSearch:
    return RemoteSearch(node.selector, node.leases, node.store, name=node.name, now=time.monotonic)


def question(reach: LookupScope = LookupScope.ANY) -> SearchState:
    return SearchState(MADE.key, lambda payload: True, reach, time.monotonic())


def others(node: FakeNode) -> tuple[list[str], str]:
    """The holders of the key among five members, and one that is none."""
    node.peers.entries = {name: {} for name in "abcde"}
    holders = node.selector.holders(KEY)
    return holders, next(name for name in node.peers.entries if name not in holders)


async def make() -> FoundFeatures:
    return FoundFeatures(MADE, Source.ENCODER, "here")


@pytest.mark.parametrize("is_holder", [True, False])
async def test_a_key_is_found_on_a_holder_or_another_node_that_lists_it(node: FakeNode, is_holder: bool) -> None:
    holders, another = others(node)
    at = holders[-1] if is_holder else another
    node.peers.entries[at][KEY] = MADE
    assert await searching(node).find(question()) == FoundFeatures(MADE, Source.PEER, f"the {at}")
    assert await searching(node).find_holder(KEY) == at


async def test_cloud_is_queried_last_and_only_if_allowed() -> None:
    cloud = FakeTier()
    node = FakeNode(cloud=cloud)
    others(node)
    cloud.entries[KEY] = bytes(MADE.data)
    assert await searching(node).find(question(LookupScope.CLUSTER)) is None
    assert cloud.reads == []
    found = await searching(node).find(question())
    assert found is not None
    assert (found.source, found.node) == (Source.CLOUD, node.name)


async def test_unacceptable_payload_is_ignored(node: FakeNode) -> None:
    holders, _ = others(node)
    node.peers.entries[holders[0]][KEY] = MADE
    asked = SearchState(MADE.key, lambda payload: False, LookupScope.ANY, time.monotonic())
    assert await searching(node).find(asked) is None


async def test_a_node_with_an_encoder_encodes_if_no_node_has_the_features(node: FakeNode) -> None:
    others(node)
    async with aio.timeout(10.0):
        found = await searching(node).find_or_compute(question(), make)
    assert found.source is Source.ENCODER


async def test_unused_lease_is_released(node: FakeNode) -> None:
    """This node alone is the owner: it grants the lease to itself, and the encoder fails."""

    async def fail() -> FoundFeatures:
        assert node.leases.is_leased(KEY)
        raise RuntimeError("no such luck")

    with pytest.raises(RuntimeError, match="no such luck"):
        await searching(node).find_or_compute(question(), fail)
    assert not node.leases.is_leased(KEY)
