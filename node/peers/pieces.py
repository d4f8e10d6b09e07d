"""Splits a large batch into pieces and chooses the holder of each, so that a slow holder delays it by one piece.

A request stays with its holder unless another is ten times as fast (`hedging.py`). This module does no I/O.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING

from .hedging import TIMER_RESOLUTION_S

if TYPE_CHECKING:
    from ..discovery.node_id import NodeId
    from .peer_selector import PeerSelector

PIECE_BYTES_MIN = 1024 * 1024
PIECE_ROUND_TRIPS = 10  # Each piece costs a round trip, which thus adds at most a tenth to a batch.
# Each piece also costs CPU time. On a fast link, pieces of 1 MiB added a fifth to that of a batch.
PIECE_S_MIN = 0.02
LAST_PIECE_FACTOR = 1.5  # A smaller remainder is not worth another round trip.
SLOWDOWN_FACTOR = 2.0  # Smaller differences in speed may be noise.
# After a piece that was this much slower than expected, another holder gets what it should send in this share of the
# piece's time. With a factor of 2, the noise of healthy Wi-Fi caused trials, which added 8% to the median batch.
TRIAL_SLOWDOWN = 3.0
TRIAL_SHARE = 0.25


@dataclass(slots=True)
class _Group:
    """The waiting keys that the same peers list."""

    replicas: list[NodeId]
    others: list[NodeId]
    keys: deque[bytes]


@dataclass(frozen=True, slots=True)
class _Piece:
    keys: list[tuple[_Group, bytes]]
    requested_at: float
    expected_s: float


class Pieces:
    """The pieces of one batch. Each holder has at most one in flight, and different holders send at the same time."""

    def __init__(self, selector: PeerSelector, keys: Collection[bytes], now: Callable[[], float]) -> None:
        self.unsplit: list[bytes] = []
        """The keys that have no choice of holders."""
        self.stalled: set[NodeId] = set()
        """The holders whose open piece has been given to others."""
        self.has_incomplete = False
        """Whether a holder has left a part of its piece unsent."""
        self._selector = selector
        self._now = now
        self._first_key = next(iter(keys))
        self._open: dict[NodeId, _Piece] = {}
        self._latest_entry_s: dict[NodeId, float] = {}  # The time per entry in each holder's last piece.
        self._slowed: dict[NodeId, float] = {}  # The time of each holder's last unexpectedly slow piece.
        self._changed_at = now()  # When a piece last began or ended.
        groups: dict[tuple[tuple[NodeId, ...], ...], _Group] = {}
        for key in keys:
            listing = selector.peers.reported_holders(key)
            replicas = [node for node in selector.replicas_of(key) if node in listing and selector.is_available(node)]
            others = [node for node in selector.extra_holders(key) if node in listing]
            if len(replicas) + len(others) > 1:
                group = groups.setdefault((tuple(replicas), tuple(others)), _Group(replicas, others, deque()))
                group.keys.append(key)
            else:
                self.unsplit.append(key)
        self._groups = list(groups.values())
        self._holders = list(dict.fromkeys(node for group in self._groups for node in (*group.replicas, *group.others)))

    @property
    def has_waiting_keys(self) -> bool:
        return any(group.keys for group in self._groups)

    @property
    def is_advancing(self) -> bool:
        """Whether a piece is in flight and has not stalled."""
        return len(self._open) > len(self.stalled)

    def late_in_s(self) -> float:
        """Return how long it is until all advancing pieces are late, or 0 if they are.

        All fetches share the reader's link, so a healthy holder may seem silent until the others have finished. It
        therefore gets its usual time for everything that is awaited, counted from when a piece last began or ended.
        """
        selector = self._selector
        awaited_bytes = sum(selector.backlog_s(node) * selector.peers.flow(node).bytes_per_s for node in self._holders)
        entries = math.ceil(awaited_bytes / selector.costs.entry_bytes(self._first_key))
        usual_s = min(selector.costs.hedge_after_s(node, entries) for node in self._open if node not in self.stalled)
        wait_s = self._changed_at + usual_s - self._now()
        return wait_s if wait_s >= TIMER_RESOLUTION_S else 0.0

    def list_alternatives(self) -> list[NodeId]:
        """Return the holders that could take over an open piece: the idle ones, or else all."""
        return [node for node in self._holders if node not in self._open] or self._holders

    def take(self, missing: Collection[bytes]) -> dict[NodeId, list[bytes]]:
        """Rank the holders again, and return the next piece of each idle one that ranks first for `missing` keys."""
        chosen: dict[NodeId, list[tuple[_Group, bytes]]] = {}
        waiting = [group for group in self._groups if group.keys]
        for group in waiting:
            node = self._choose_holder(group, len(missing))
            if node is None or node in self._open:
                continue
            count = self._count_entries(node)
            if len(missing) <= LAST_PIECE_FACTOR * count:
                count = len(missing)
            if self._slowed and node not in self._latest_entry_s:
                trial_s = TRIAL_SHARE * max(self._slowed.values())
                count = max(1, int(count * min(1.0, trial_s / self._estimate_s(node, count))))
            while group.keys and len(chosen.get(node, ())) < count:
                key = group.keys.popleft()
                if key in missing:
                    chosen.setdefault(node, []).append((group, key))
        for node, keys in chosen.items():
            self._open[node] = _Piece(keys, self._now(), self._estimate_s(node, len(keys)))
            self._changed_at = self._now()
        return {node: [key for _, key in keys] for node, keys in chosen.items()}

    def record_end(self, node: NodeId, missing: Collection[bytes]) -> None:
        """Record that the request for the piece of `node` has ended, after which the batch lacks the `missing` keys."""
        piece = self._open.pop(node)
        self._changed_at = self._now()
        self.stalled.discard(node)
        self.has_incomplete |= any(key in missing for _, key in piece.keys)
        elapsed_s = self._now() - piece.requested_at
        self._latest_entry_s[node] = elapsed_s / len(piece.keys)
        if elapsed_s > TRIAL_SLOWDOWN * piece.expected_s:
            self._slowed[node] = elapsed_s

    def record_stall(self) -> None:
        """Offer the open pieces to other holders. A holder whose piece still arrives takes part again."""
        for node, piece in self._open.items():
            if node not in self.stalled:
                self.stalled.add(node)
                for group, key in reversed(piece.keys):
                    group.keys.appendleft(key)

    def _choose_holder(self, group: _Group, missing_count: int) -> NodeId | None:
        """Return the holder for the next piece of `group`, or None if all have stalled."""
        count = min(missing_count, max(map(self._count_entries, (*group.replicas, *group.others))))
        ranked: list[NodeId] = []
        for nodes in group.replicas, group.others:
            usable = [node for node in nodes if node not in self.stalled and self._selector.is_available(node)]
            ranked += self._selector.sort_by_cost(usable, self._first_key, count)
        if not ranked:
            return None
        ranked.sort(key=lambda node: self._selector.costs.is_congested(self._now(), node, self._first_key))
        first = ranked[0]
        if first not in self._latest_entry_s:
            return first
        # The usual rank follows a moving average, which needs several pieces to show a slowdown, and which never shows
        # that an unused holder has recovered. After a slowdown, such a holder therefore gets a trial.
        untried = [node for node in ranked if node not in self._latest_entry_s]
        if untried and first in self._slowed:
            return untried[0]
        margin = 1.0 if first in self._slowed else SLOWDOWN_FACTOR

        def predict_entry_s(node: NodeId) -> float:
            entry_s = self._estimate_s(node, count) / count if node in untried else self._latest_entry_s[node]
            return entry_s if node == first else margin * entry_s

        return min(ranked, key=predict_entry_s)

    def _estimate_s(self, node: NodeId, entries: int) -> float:
        """Return how long `node` would need for `entries`, behind those that other lookups have requested."""
        costs = self._selector.costs
        wait_s = costs.round_trip_s(node) + self._selector.backlog_s(node)
        return wait_s + entries * costs.transfer_s(self._now(), node, self._first_key)

    def _count_entries(self, node: NodeId) -> int:
        """Return how many entries make a piece for `node`."""
        costs = self._selector.costs
        piece_bytes: float = PIECE_BYTES_MIN
        if costs.has_bandwidth_sample(node):  # At the assumed bandwidth, a distant holder would get the whole batch.
            piece_s = max(PIECE_S_MIN, PIECE_ROUND_TRIPS * costs.round_trip_s(node))
            piece_bytes = max(piece_bytes, piece_s * costs.bytes_per_s(node))
        return math.ceil(piece_bytes / costs.entry_bytes(self._first_key))
