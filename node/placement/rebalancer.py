"""Rate-limited background rebalancing after membership changes.

Once a new ring takes effect, each node walks its keys, most valuable first, and sends each to the new replicas that
lack it. If the membership changes again, the node restarts from the last ring that it completed and skips the keys that
replicas already have. The rebalancer also delivers the hints in `ReplicationBacklog`.

A restarted member counts as new, because it has lost its memory tier. After its own startup, a node sends the keys on
its disk to every replica that is not known to have them.

Until a key reaches its new replicas, lookups find it on the previous ones. Those keep it until it is evicted, and are
queried for as long as any node may still be rebalancing (see `RingHistory`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from ..members.ring import rebalance_targets

if TYPE_CHECKING:
    from ...common.stats import Stats
    from ...protocol.payload import Payload
    from ..members.ring import NodeId, Ring
    from ..members.ring_history import RingChange
    from ..peers.peer_selector import PeerSelector
    from ..store.tiered_store import TieredStore
    from .replicator import Replicator

# A fifth of a busy Wi-Fi link. A 10 GB node that joins seven others receives its share in 20 minutes.
BYTES_PER_S = 2_000_000
# Small entries are pipelined in windows, so that a round trip per entry does not limit the rate.
WINDOW_PUTS = 32
WINDOW_S = 0.03  # A window holds as many bytes as the rate limit allows in this time.
BATCH_INTERVAL_S = 0.05  # Planning a batch of 128 keys takes 5 ms.
QUERY_TIMEOUT_S = 2.0
HINT_RETRY_S = 10.0  # Gives a slow or stopped replica time to recover.
PUT_TIMEOUT_S = 5.0

_log = logging.getLogger(__name__)


class Rebalancer:
    """Sends one node's entries to the replicas that should store them."""

    def __init__(
        self,
        peer_selector: PeerSelector,
        *,
        store: TieredStore,
        replicator: Replicator,
        stats: Stats,
        now: Callable[[], float],
    ) -> None:
        self._me = peer_selector.me
        self._rings = peer_selector.rings
        self._peer_selector = peer_selector
        self._store = store
        self._backlog = replicator.backlog
        self._last_delivery_at = now()
        self._stats = stats
        self._now = now
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    @property
    def is_done(self) -> bool:
        """Whether rebalancing for the latest ring is complete and no hints remain."""
        return self._rings.is_balanced and not len(self._backlog)

    def tick(self) -> None:
        """Start rebalancing or hint delivery if either is due. Call this every second."""
        self._rings.tick()
        if self._task is not None or self._is_closed:
            return
        if self._rings.is_balanced:
            if len(self._backlog) and self._now() - self._last_delivery_at >= HINT_RETRY_S:
                self._last_delivery_at = self._now()
                self._task = asyncio.ensure_future(self._deliver_hints())
        elif (change := self._rings.poll_change()) is not None:
            self._task = asyncio.ensure_future(self._rebalance(change))

    async def _rebalance(self, change: RingChange) -> None:
        """Transfer all keys affected by a ring `change`, stopping early if the ring changes again."""
        moved_before, is_complete = self._stats.moved, True
        try:
            for keys in await self._store.ranked_keys() if len(change.after.nodes) > 1 else ():
                if not self._rings.is_current(change):
                    return
                resume_at = self._now() + BATCH_INTERVAL_S
                is_complete &= await self._transfer_batch(keys, change.before, change.after)
                await asyncio.sleep(max(0.0, resume_at - self._now()) if keys else 0.0)
            if self._rings.is_current(change):
                if is_complete:
                    self._rings.finish(change)
                else:
                    self._rings.retry()
        finally:
            self._task = None
            if self._stats.moved != moved_before:
                _log.info("rebalanced %d features to their new replicas", self._stats.moved - moved_before)

    async def _deliver_hints(self) -> None:
        """Retry the replications in the backlog."""
        selector = self._peer_selector
        try:
            for node, key in self._backlog.next_attempts():
                # Use the settled ring, not the current one. A replica that was briefly presumed dead does not count as
                # new when it returns, so only this hint can deliver the entry.
                holders = self._rings.last_balanced_holders(key)
                if node not in holders:
                    self._backlog.discard(node, key)
                elif selector.is_available(node):
                    if key in (await selector.has(node, [key], QUERY_TIMEOUT_S) or ()):
                        self._backlog.discard(node, key)
                        continue
                    payload, is_resolved = await self._fetch(key, [other for other in holders if other != node])
                    if payload is not None:
                        is_resolved = await self._put(node, payload)
                        await asyncio.sleep(payload.nbytes / BYTES_PER_S)
                    if is_resolved:
                        self._backlog.discard(node, key)
        finally:
            self._task = None

    async def _fetch(self, key: bytes, holders: Sequence[NodeId]) -> tuple[Payload | None, bool]:
        """Fetch `key` locally or, since another put may have removed the local entry, from one of its `holders`.

        Returns the payload or None, and whether every queried replica responded, which makes a miss conclusive.
        """
        selector, is_conclusive = self._peer_selector, True
        payload = await self._store.read(key)
        for node in holders:
            if payload is None and node != self._me:
                reply = await selector.get(node, key, QUERY_TIMEOUT_S) if selector.is_available(node) else None
                payload, is_conclusive = (None, False) if reply is None else (reply.payload, is_conclusive)
        return payload, is_conclusive

    async def _transfer_batch(self, keys: list[bytes], before: Ring, after: Ring) -> bool:
        """Send `keys` to the replicas that are new in the ring `after` and lack them, at up to `BYTES_PER_S`.

        Returns False if an unavailable replica was skipped. Failed transfers are added to the backlog.
        """
        selector = self._peer_selector
        plan: dict[NodeId, list[bytes]] = {}
        for key in keys:
            for node in self._targets(key, before, after):
                plan.setdefault(node, []).append(key)
        wanted: dict[bytes, list[NodeId]] = {}
        is_complete = True
        for node, assigned in plan.items():
            if not selector.is_available(node):
                is_complete = False
                continue
            stored = await selector.has(node, assigned, QUERY_TIMEOUT_S) or set()
            for key in assigned:
                if key not in stored:
                    wanted.setdefault(key, []).append(node)
        window: list[tuple[NodeId, Payload]] = []
        for key in [key for key in keys if key in wanted]:
            if (payload := await self._store.read(key)) is None:  # The entry was evicted in the meantime.
                continue
            for node in wanted[key]:
                window.append((node, payload))
                if len(window) >= WINDOW_PUTS or sum(each.nbytes for _, each in window) >= WINDOW_S * BYTES_PER_S:
                    await self._send_window(window)
                    window = []
        await self._send_window(window)
        return is_complete

    async def _send_window(self, window: list[tuple[NodeId, Payload]]) -> None:
        """Send payloads concurrently, add the failures to the backlog, and pause to stay within `BYTES_PER_S`."""
        puts = (self._put(node, payload) for node, payload in window)
        for (node, payload), is_stored in zip(window, await asyncio.gather(*puts), strict=True):
            if is_stored:
                self._stats.moved += 1
            else:
                self._backlog.add(node, payload.key.packed)
        await asyncio.sleep(sum(payload.nbytes for _, payload in window) / BYTES_PER_S)

    async def _put(self, node: NodeId, payload: Payload) -> bool:
        response = await self._peer_selector.put_many(node, [payload], 0.0, PUT_TIMEOUT_S)
        return response is not None and response.count > 0

    def _targets(self, key: bytes, before: Ring, after: Ring) -> list[NodeId]:
        """Return the nodes to which this node must send `key` when the ring changes from `before` to `after`."""
        known_holders = self._peer_selector.peers.reported_holders
        if before.nodes:
            return rebalance_targets(key, self._me, before, after, known_holders)
        # This node has just started, and the others may count on it to copy this key.
        return [node for node in after.holders(key) if node != self._me and node not in known_holders(key)]

    async def close(self) -> None:
        """Cancel rebalancing and prevent it from restarting."""
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
