"""Sends background copies to a replica, at a fraction of the link's throughput (`pacer.py`).

A replica accepts these copies only while it has room, and gets no more once it is full. The cluster then keeps fewer
copies, instead of evicting the only copy of one entry for the second copy of another. Indexed files are the exception:
within their share of a disk, they displace other entries.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ....protocol.messages import Purpose
from .pacer import Pacer
from .refusals import Refusals
from .windows import read_window, split_indexed

if TYPE_CHECKING:
    from ....common.stats import Stats
    from ...discovery.node_id import NodeId
    from ...tiers.tiered_store import TieredStore
    from ..peer_selector import PeerSelector

QUERY_TIMEOUT_S = 2.0
PUT_TIMEOUT_S = 5.0


@dataclass(slots=True)
class Receiver:
    """What a member's responses to background copies have shown."""

    is_full: bool = False
    is_full_of_files: bool = False
    refusals: Refusals = field(default_factory=Refusals)
    failing_since: float = math.inf
    """When a transfer first failed, if none has succeeded since."""
    failed_at: float = 0.0

    def has_room(self, *, is_indexed: bool) -> bool:
        return not (self.is_full_of_files if is_indexed else self.is_full)


class Copier:
    """Transfers entries for rebalancing and for repairs, which take turns."""

    def __init__(self, selector: PeerSelector, store: TieredStore, stats: Stats, now: Callable[[], float]) -> None:
        self.receivers: defaultdict[NodeId, Receiver] = defaultdict(Receiver)  # At most one per member.
        self._selector = selector
        self._store = store
        self._stats = stats
        self._now = now
        self._pacers: dict[NodeId, Pacer] = {}
        self._share = 1.0

    def begin_pass(self, senders: Collection[NodeId]) -> None:
        """Measure the links anew, and divide their share among the members that may be sending now."""
        weights = self._selector.rings.ring().virtual_nodes
        me = self._selector.me
        self._share = weights[me] / sum(weights.get(node, 0) for node in {me, *senders})
        self._pacers.clear()
        for node in self.receivers.keys() - weights.keys():
            del self.receivers[node]

    def forget_responses(self) -> None:
        """Try every member again. On another ring, or after a restart, it may have room or other limits."""
        for node, receiver in self.receivers.items():
            self.receivers[node] = Receiver(failing_since=receiver.failing_since, failed_at=receiver.failed_at)

    def may_accept(self, node: NodeId, key: bytes) -> bool:
        """Return False if `node` has said that it has no room for `key`, or has refused its current value."""
        receiver = self.receivers[node]
        is_limited = receiver.is_full or receiver.is_full_of_files
        if is_limited and not receiver.has_room(is_indexed=self._store.files.is_indexed(key)):
            return False
        return not (receiver.refusals and receiver.refusals.forbids(key, self._stamp_of(key)))

    def _stamp_of(self, key: bytes) -> int:
        version = self._store.entry_version_of(key)
        return 0 if version is None else version.stamp

    async def copy(self, node: NodeId, keys: list[bytes], may_continue: Callable[[], bool]) -> bool:
        """Send `node` those of `keys` that it lacks, indexed files first. Return False if that must be repeated."""
        receiver = self.receivers[node]
        for is_indexed, part in split_indexed(keys, self._store.files.is_indexed):
            if not receiver.has_room(is_indexed=is_indexed) or self._selector.peers.is_unreachable(node):
                continue
            if not await self._copy_part(node, part, may_continue, is_indexed=is_indexed):
                receiver.failed_at = self._now()
                receiver.failing_since = min(receiver.failing_since, receiver.failed_at)
                return False
        return True

    async def _copy_part(
        self, node: NodeId, keys: list[bytes], may_continue: Callable[[], bool], *, is_indexed: bool
    ) -> bool:
        """Do what `copy` does for entries of one kind, in paced windows, until `node` has no room for that kind."""
        selector = self._selector
        receiver = self.receivers[node]
        stored = await selector.has(node, keys, QUERY_TIMEOUT_S) if selector.is_available(node) else None
        if stored is None:
            return False
        pacer = self._pacers.setdefault(node, Pacer(self._share))
        waiting = deque(key for key in keys if key not in stored)
        is_complete = True
        while waiting:
            if not selector.is_available(node) or not may_continue():
                return False
            started = self._now()
            if not (window := await read_window(waiting, self._store.read, pacer.window_bytes)):
                break
            sent_at = self._now()
            nbytes = sum(payload.nbytes for payload in window)
            stamps = {payload.key.packed: payload.stamp for payload in window}
            response = await selector.put_many(
                node,
                window,
                0.0,
                PUT_TIMEOUT_S,
                is_bulk=True,
                purpose=Purpose.REBALANCING,
                is_indexed=is_indexed,
                limit_s=math.inf,
            )
            window.clear()  # Release the memory slots before the pause.
            if response is None:
                is_complete = False
            else:
                receiver.failing_since = math.inf
                self._stats.moved += response.count
                if response.is_full or receiver.refusals.is_full:
                    receiver.is_full |= not is_indexed
                    receiver.is_full_of_files |= is_indexed
                    return True
                for key in stamps.keys() & response.rejected:
                    receiver.refusals.add(key, stamps[key], self._now())
                if response.count:  # Payloads that the peer cannot take are not even sent.
                    busy_s = response.busy_ms / 1000
                    round_trip_s = selector.costs.round_trip_s(node)
                    pacer.record_window(nbytes, self._now() - sent_at, busy_s=busy_s, round_trip_s=round_trip_s)
            await asyncio.sleep(pacer.pause_s(nbytes, self._now() - started))
        return is_complete
