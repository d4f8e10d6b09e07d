"""Transfers a departing node's entries to their new replicas, so that a graceful shutdown loses nothing."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from itertools import chain, islice
from typing import TYPE_CHECKING

from .windows import read_window

if TYPE_CHECKING:
    from ..members.ring import NodeId, Ring
    from ..peers.peers import Peers
    from ..store.tiered_store import TieredStore

# The replicas receive their windows concurrently. Together, these cross a link of 4 Mbit/s within the timeout.
IN_FLIGHT_BYTES = 1024 * 1024
REPLICAS_IN_FLIGHT = 8
BATCH_KEYS = 512
QUERY_TIMEOUT_S = 2.0
PUT_TIMEOUT_S = 2.0


async def hand_over(store: TieredStore, ring: Ring, peers: Peers, deadline: float, now: Callable[[], float]) -> int:
    """Send the entries in `store` to the replicas that lack them, and return the number of accepted transfers.

    `ring` must exclude this node. Entries without any other replica go first, memory before disk. An unresponsive
    replica is replaced by the next node on the ring. Transfers stop at `deadline`.
    """
    keys, accepted = chain.from_iterable(store.scan_keys()), 0
    under_replicated: dict[NodeId, deque[bytes]] = defaultdict(deque)

    async def send(node: NodeId, waiting: deque[bytes], slots: asyncio.Semaphore, window_bytes: int) -> None:
        nonlocal accepted
        while waiting and peers.is_healthy(node) and now() < deadline:
            async with slots:
                window = await read_window(waiting, store.read, window_bytes)
                if window and (timeout_s := min(PUT_TIMEOUT_S, deadline - now())) > 0:
                    response = await peers.put_many(node, window, 0.0, timeout_s)
                    accepted += 0 if response is None else response.count

    async def send_all(shares: Mapping[NodeId, deque[bytes]]) -> None:
        slots = asyncio.Semaphore(count := min(len(shares), REPLICAS_IN_FLIGHT))
        await asyncio.gather(*(send(node, share, slots, IN_FLIGHT_BYTES // count) for node, share in shares.items()))

    while now() < deadline and (batch := list(islice(keys, BATCH_KEYS))):
        ring, stored = await _query_replicas(batch, ring, peers)
        unreplicated: dict[NodeId, deque[bytes]] = defaultdict(deque)
        for key in batch:
            holders = ring.holders(key)
            lacking = [node for node in holders if key not in stored[node]]
            for node in lacking:
                (unreplicated if len(lacking) == len(holders) else under_replicated)[node].append(key)
        await send_all(unreplicated)  # Send these now, because there may not be time to query every batch.
    await send_all(under_replicated)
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
