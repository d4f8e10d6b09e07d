"""Transfers a departing node's entries to their new replicas, so that a graceful shutdown loses nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..members.ring import NodeId, Ring
    from ..peers.peers import Peers
    from ..store.tiered_store import TieredStore

PUTS_IN_FLIGHT = 8
BATCH_KEYS = 512
QUERY_TIMEOUT_S = 2.0
PUT_TIMEOUT_S = 2.0


async def hand_over(store: TieredStore, ring: Ring, peers: Peers, deadline: float, now: Callable[[], float]) -> int:
    """Send the entries in `store` to the replicas that lack them, and return the number of accepted transfers.

    `ring` must exclude this node. Entries without any other replica go first, memory before disk. An unresponsive
    replica is replaced by the next node on the ring. Transfers stop at `deadline`.
    """
    keys, accepted = chain.from_iterable(store.scan_keys()), 0
    under_replicated: list[tuple[NodeId, bytes]] = []

    async def put(waiting: Iterator[tuple[NodeId, bytes]]) -> None:
        nonlocal accepted
        for node, key in waiting:
            payload = await store.read(key) if peers.is_healthy(node) else None
            if (remaining_s := deadline - now()) <= 0:
                return
            if payload is not None and (
                response := await peers.put_many(node, [payload], 0.0, min(PUT_TIMEOUT_S, remaining_s))
            ):
                accepted += response.count

    async def put_all(copies: Iterable[tuple[NodeId, bytes]]) -> None:
        waiting = iter(copies)
        await asyncio.gather(*(put(waiting) for _ in range(PUTS_IN_FLIGHT)))

    while now() < deadline and (batch := list(islice(keys, BATCH_KEYS))):
        ring, stored = await _query_replicas(batch, ring, peers)
        unreplicated: list[tuple[NodeId, bytes]] = []
        for key in batch:
            holders = ring.holders(key)
            lacking = [node for node in holders if key not in stored[node]]
            (unreplicated if len(lacking) == len(holders) else under_replicated).extend((node, key) for node in lacking)
        await put_all(unreplicated)  # Send these now, because there may not be time to query every batch.
    await put_all(under_replicated)
    return accepted


async def _query_replicas(batch: list[bytes], ring: Ring, peers: Peers) -> tuple[Ring, dict[NodeId, set[bytes]]]:
    """Return `ring` without its unresponsive nodes, and the keys in `batch` that each remaining replica stores."""
    while True:
        wanted: dict[NodeId, list[bytes]] = {}
        for key in batch:
            for node in ring.holders(key):
                wanted.setdefault(node, []).append(key)
        responses = await asyncio.gather(*(peers.has(node, keys, QUERY_TIMEOUT_S) for node, keys in wanted.items()))
        stored = {node: present for node, present in zip(wanted, responses, strict=True) if present is not None}
        if len(stored) == len(wanted):
            return ring, stored
        ring = ring.without(wanted.keys() - stored.keys())
