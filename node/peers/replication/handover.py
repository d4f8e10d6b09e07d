"""Transfers the entries that only a departing node has, so that a graceful shutdown loses nothing.

Entries that another replica has are not sent. Most shutdowns are restarts, and otherwise rebalancing follows.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable
from itertools import chain, islice
from typing import TYPE_CHECKING

from ....compat import aio
from ....protocol.messages import Purpose
from .windows import ReadAhead, read_window, split_indexed

if TYPE_CHECKING:
    from ....protocol.payload import Payload
    from ...discovery.node_id import NodeId
    from ...ring.ring import Ring
    from ...tiers.tiered_store import TieredStore
    from ..peer_client import PeerClient

IN_FLIGHT_BYTES = 1024 * 1024  # The replicas receive their windows concurrently.
# A window that the deadline interrupts is lost, so windows start small and double only while they take less than this.
WINDOW_S = 0.5
FIRST_WINDOW_BYTES = 64 * 1024
REPLICAS_IN_FLIGHT = 8
BATCH_KEYS = 512
QUERY_TIMEOUT_S = 2.0
PUT_TIMEOUT_S = 2.0


class Handover:
    """One node's handover to the members of `ring`, which must exclude it. Transfers stop at `deadline`."""

    def __init__(
        self, store: TieredStore, ring: Ring, peers: PeerClient, deadline: float, now: Callable[[], float]
    ) -> None:
        self.accepted = 0
        """The number of entries that members have taken."""
        self._store = store
        self._read_ahead = ReadAhead(store)
        self._ring = ring
        self._peers = peers
        self._deadline = deadline
        self._now = now
        # The members that are unresponsive or full, for indexed files (True) and for other entries.
        self._unusable: dict[bool, set[NodeId]] = {True: set(), False: set()}
        self._window_bytes: dict[NodeId, int] = {}
        self._is_complete = store.disk_gate.is_readable

    async def run(self) -> bool:
        """Send the entries, memory before disk, and return whether other members now have all of them."""
        try:
            async with aio.timeout(self._deadline - self._now()):
                return await self._place_all()
        except TimeoutError:
            return False

    async def _place_all(self) -> bool:
        # The time may not suffice to ask about every key, so start with those that no member lists.
        placed: set[bytes] = set()
        for is_first_pass in True, False:
            keys = chain.from_iterable(self._store.scan_keys())
            while batch := list(islice(keys, BATCH_KEYS)):
                if self._is_refused_everywhere():
                    return False
                if is_first_pass:
                    batch = [key for key in batch if not self._peers.reported_holders(key)]
                    placed.update(batch)
                else:
                    batch = [key for key in batch if key not in placed]
                for is_indexed, part in split_indexed(batch, self._store.files.is_indexed):
                    if self._unusable[is_indexed].issuperset(self._ring.nodes):
                        self._is_complete = False
                    else:
                        await self._place(await self._find_unreplicated(part), is_indexed)
                await asyncio.sleep(0)
        return self._is_complete

    def _is_refused_everywhere(self) -> bool:
        disk = self._store.disk
        has_files = disk is not None and disk.tier.protected_bytes > 0
        return self._unusable[has_files].issuperset(self._ring.nodes)

    async def _find_unreplicated(self, batch: list[bytes]) -> list[bytes]:
        """Return the keys that none of their replicas has. Unresponsive members are removed from the ring."""
        while True:
            wanted: dict[NodeId, list[bytes]] = defaultdict(list)
            for key in batch:
                for node in self._ring.replicas_of(key):
                    wanted[node].append(key)
            queries = (self._peers.has(node, keys, QUERY_TIMEOUT_S, is_handover=True) for node, keys in wanted.items())
            responses = dict(zip(wanted, await asyncio.gather(*queries), strict=True))
            if not (silent := [node for node, stored in responses.items() if stored is None]):
                replicated = set().union(*filter(None, responses.values()))
                return [key for key in batch if key not in replicated]
            self._ring = self._ring.without(silent)

    async def _place(self, keys: list[bytes], is_indexed: bool) -> None:
        """Send each key to the first member on the ring that takes it."""
        tried: set[NodeId] = set()
        while keys:
            shares: dict[NodeId, deque[bytes]] = defaultdict(deque)
            skipped = tried | self._unusable[is_indexed]
            if skipped.issuperset(self._ring.nodes):
                break
            for key in keys:
                shares[next(node for node in self._ring.walk(key) if node not in skipped)].append(key)
            slots = asyncio.Semaphore(count := min(len(shares), REPLICAS_IN_FLIGHT))
            window_bytes = IN_FLIGHT_BYTES // count
            sends = (self._send(node, share, slots, window_bytes, is_indexed) for node, share in shares.items())
            remaining = dict(zip(shares, await asyncio.gather(*sends), strict=True))
            tried.update(node for node, left in remaining.items() if left)
            keys = list(chain.from_iterable(remaining.values()))
        if keys:
            self._is_complete = False

    async def _send(
        self, node: NodeId, waiting: deque[bytes], slots: asyncio.Semaphore, bytes_max: int, is_indexed: bool
    ) -> list[bytes]:
        """Send `node` the `waiting` keys until it is full, and return those that it has not taken."""
        rejected: list[bytes] = []
        while waiting and node not in self._unusable[is_indexed]:
            async with slots:
                window_bytes = min(bytes_max, self._window_bytes.get(node, FIRST_WINDOW_BYTES))
                await self._read_ahead.load(waiting, window_bytes)
                window = await read_window(waiting, self._read, window_bytes)
                if not window:
                    break
                started = self._now()
                response = await self._peers.put_many(
                    node, window, 0.0, PUT_TIMEOUT_S, purpose=Purpose.HANDOVER, is_indexed=is_indexed
                )
                if self._now() - started < WINDOW_S:
                    self._window_bytes[node] = max(window_bytes, 2 * sum(payload.nbytes for payload in window))
            if response is None or response.is_full:
                self._unusable[is_indexed].add(node)
                self._unusable[False].add(node)
            if response is None:
                self._unusable[True].add(node)
                rejected += [payload.key.packed for payload in window]
            else:
                rejected += response.rejected
                self.accepted += response.count
        return [*rejected, *waiting]

    async def _read(self, key: bytes) -> Payload | None:
        payload = await self._store.read(key)
        if payload is None and key in self._store:  # The disk was too slow.
            self._is_complete = False
        return payload
