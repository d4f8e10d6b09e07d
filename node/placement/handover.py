"""Lets a node leave without loss: copies features to their next holders where one copy or all would be missing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..members.ring import NodeId, Ring
    from ..peers.peers import Peers
    from ..store.tiers import Tiers

PUTS_IN_FLIGHT = 8
BATCH_KEYS = 512
ASK_TIMEOUT_S = 2.0
PUT_TIMEOUT_S = 2.0


async def hand_over(store: Tiers, ring: Ring, peers: Peers, deadline: float, now: Callable[[], float]) -> int:
    """Copy the features in `store` to those holders on `ring`, the ring without this node, that lack them.

    Sole copies go first; among those, memory before disk. The next node on the ring gets the copies of a holder that
    does not answer. Stops at `deadline`; returns how many copies were accepted.
    """
    keys, accepted = store.keys(), 0
    second: list[tuple[NodeId, bytes]] = []

    async def put(waiting: Iterator[tuple[NodeId, bytes]]) -> None:
        nonlocal accepted
        for node, key in waiting:
            payload = await store.read(key) if peers.is_healthy(node) else None
            if (left_s := deadline - now()) <= 0:
                return
            if payload is not None and (response := await peers.put(node, payload, 0.0, min(PUT_TIMEOUT_S, left_s))):
                accepted += response.count

    async def put_all(copies: Iterable[tuple[NodeId, bytes]]) -> None:
        waiting = iter(copies)
        await asyncio.gather(*(put(waiting) for _ in range(PUTS_IN_FLIGHT)))

    for at in range(0, len(keys), BATCH_KEYS):
        if now() >= deadline:
            break
        batch = keys[at : at + BATCH_KEYS]
        ring, have = await _who_has(batch, ring, peers)
        sole: list[tuple[NodeId, bytes]] = []
        for key in batch:
            holders = ring.holders(key)
            lacking = [node for node in holders if key not in have[node]]
            (sole if len(lacking) == len(holders) else second).extend((node, key) for node in lacking)
        await put_all(sole)  # before asking on: there may be more keys than there is time to ask for
    await put_all(second)
    return accepted


async def _who_has(batch: list[bytes], ring: Ring, peers: Peers) -> tuple[Ring, dict[NodeId, set[bytes]]]:
    """`ring` without the nodes that do not answer, and which keys of `batch` each holder on it has."""
    while True:
        wanted: dict[NodeId, list[bytes]] = {}
        for key in batch:
            for node in ring.holders(key):
                wanted.setdefault(node, []).append(key)
        answers = await asyncio.gather(*(peers.has(node, keys, ASK_TIMEOUT_S) for node, keys in wanted.items()))
        have = {node: held for node, held in zip(wanted, answers, strict=True) if held is not None}
        if len(have) == len(wanted):
            return ring, have
        ring = ring.without(wanted.keys() - have.keys())
