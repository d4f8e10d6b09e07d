"""Replication to the nodes on the hash ring, and handover at shutdown."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

import numpy as np
import pytest
from edgecache.node.members.ring import Ring
from edgecache.node.placement import handover
from edgecache.node.placement.handover import hand_over
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.protocol.messages import Applied
from edgecache.protocol.payload import Payload
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.fakes import OWN, FakeNode

MADE = [
    payloads.encode(np.ones((4, 8), np.float32), FeatureKey(digest_of(bytes([number])), OWN)) for number in range(30)
]


def _refuse(node: FakeNode, refusing: str) -> None:
    """`refusing` keeps nothing that it is given."""
    put = node.peers.put

    async def put_elsewhere(to, *arguments):
        return Applied(0, 0) if to == refusing else await put(to, *arguments)

    node.peers.put = put_elsewhere  # type: ignore[method-assign]


async def test_entry_is_sent_only_to_its_replicas(node: FakeNode) -> None:
    node.peers.entries = {"a": {}, "b": {}, "c": {}}
    for made in MADE:
        key = made.key.packed
        others = [holder for holder in node.rings.ring().holders(key) if holder != node.id]
        responses = await node.replicator.replicate(made, time.monotonic())
        assert sum(response.count for response in responses.values()) == len(others)
        assert [name for name, held in node.peers.entries.items() if key in held] == sorted(others)
    assert not len(node.replicator.backlog)


async def test_next_node_substitutes_for_refusing_replica(node: FakeNode) -> None:
    node.peers.entries = {"a": {}, "b": {}, "c": {}}
    _refuse(node, "b")
    for made in MADE:
        holders = node.rings.ring().holders(made.key.packed)
        responses = await node.replicator.replicate(made, time.monotonic())
        assert sum(response.count for response in responses.values()) == len([it for it in holders if it != node.id])
        owed = [("b", made.key.packed)] if "b" in holders else []
        assert node.replicator.backlog.next_attempts() == owed
        for name, key in owed:
            node.replicator.backlog.discard(name, key)


async def test_handover_sends_missing_entries(node: FakeNode) -> None:
    node.peers.entries = {"a": {}, "b": {}, "c": {}}
    ring = Ring(dict.fromkeys(node.peers.entries, 1 << 30), replicas=2)
    for made in MADE:
        node.store.put(made)
        await node.peers.put(ring.holders(made.key.packed)[0], made, 0.0, 1.0)
    assert await hand_over(node.store, ring, node.peers, time.monotonic() + 10.0, time.monotonic) == len(MADE)
    for made in MADE:
        assert all(made.key.packed in node.peers.entries[holder] for holder in ring.holders(made.key.packed))


async def test_handover_sends_nothing_after_deadline(node: FakeNode) -> None:
    node.peers.entries = {"a": {}, "b": {}}
    ring = Ring(dict.fromkeys(node.peers.entries, 1 << 30), replicas=2)
    node.store.put(MADE[0])
    assert await hand_over(node.store, ring, node.peers, time.monotonic(), time.monotonic) == 0
    assert node.peers.entries == {"a": {}, "b": {}}


def _delay(node: FakeNode, answer_s: float) -> None:
    """Each question whether a member has features takes `answer_s`, and one to a silent member all of its time."""
    has, put = node.peers.has, node.peers.put

    async def has_late(node_id: str, keys: Sequence[bytes], timeout_s: float) -> set[bytes] | None:
        await asyncio.sleep(timeout_s if node_id in node.peers.unresponsive else answer_s)
        return await has(node_id, keys, timeout_s)

    async def put_late(node_id: str, payload: Payload, age_s: float, timeout_s: float) -> bool:
        if node_id in node.peers.unresponsive:
            await asyncio.sleep(timeout_s)
            return False
        return await put(node_id, payload, age_s, timeout_s)

    node.peers.has, node.peers.put = has_late, put_late  # type: ignore[method-assign]


@in_virtual_time
async def test_large_handover_makes_progress_before_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handover, "BATCH_KEYS", 1)
    node, now = FakeNode(), asyncio.get_running_loop().time
    node.peers.entries = {"a": {}, "b": {}}
    _delay(node, 1.0)
    for made in MADE:
        node.store.put(made)
    ring = Ring(dict.fromkeys(node.peers.entries, 1 << 30), replicas=2)
    assert await hand_over(node.store, ring, node.peers, now() + 10.0, now) == 2 * 9
    assert [len(held) for held in node.peers.entries.values()] == [9, 9]


@in_virtual_time
async def test_handover_replaces_unresponsive_member_with_next_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(handover, "BATCH_KEYS", 4)
    node, now = FakeNode(), asyncio.get_running_loop().time
    node.peers.entries = {"a": {}, "b": {}, "c": {}}
    node.peers.unresponsive = {"b"}
    _delay(node, 0.001)
    for made in MADE:
        node.store.put(made)
    ring = Ring(dict.fromkeys(node.peers.entries, 1 << 30), replicas=2)
    assert await hand_over(node.store, ring, node.peers, now() + 10.0, now) == 2 * len(MADE)
    assert [len(held) for held in node.peers.entries.values()] == [len(MADE), 0, len(MADE)]


@in_virtual_time
async def test_member_that_hangs_during_handover_does_not_delay_others() -> None:
    node, now = FakeNode(), asyncio.get_running_loop().time
    node.peers.entries = {"a": {}, "b": {}}
    for made in MADE:
        node.store.put(made)
    _delay(node, 0.001)
    put = node.peers.put

    async def put_and_hang(node_id: str, payload: Payload, age_s: float, timeout_s: float) -> bool:
        node.peers.unresponsive |= {node_id} - {"a"}
        return await put(node_id, payload, age_s, timeout_s)

    node.peers.put = put_and_hang  # type: ignore[method-assign]
    ring = Ring(dict.fromkeys(node.peers.entries, 1 << 30), replicas=2)
    began_at = now()
    assert await hand_over(node.store, ring, node.peers, now() + 10.0, now) == len(MADE)
    assert now() - began_at <= handover.PUT_TIMEOUT_S + 0.1
