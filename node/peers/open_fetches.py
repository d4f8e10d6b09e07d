"""Follows the requests that one lookup has open, and applies the rule of `hedging.py` to them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from .cost_model import HEDGE_MAX_S
from .hedging import Progress, decide_hedge

if TYPE_CHECKING:
    from ..discovery.node_id import NodeId
    from .peer_selector import PeerSelector


@dataclass(slots=True)
class _Fetch:
    node: NodeId
    entries: int
    nbytes: int
    progress: Progress


class OpenFetches:
    """Tells a search or a race when to ask the next holder, and tells other lookups how busy each holder is."""

    def __init__(self, selector: PeerSelector, now: Callable[[], float]) -> None:
        self._selector = selector
        self._now = now
        self._fetches: dict[asyncio.Task[Any], _Fetch] = {}

    def add(self, task: asyncio.Task[Any], node: NodeId, keys: Sequence[bytes]) -> None:
        """Follow a `task` that requests `keys` from `node` until it ends.

        It counts before it has started. Otherwise, all lookups of a burst would choose the same holder.
        """
        now = self._now()
        nbytes = len(keys) * self._selector.costs.entry_bytes(keys[0])
        progress = Progress(now, now, self._selector.peers.flow(node).received_bytes)
        self._fetches[task] = _Fetch(node, len(keys), nbytes, progress)
        self._selector.change_backlog(node, nbytes)
        task.add_done_callback(self._remove)

    def cancel(self, node: NodeId) -> None:
        for task, fetch in self._fetches.items():
            if fetch.node == node:
                task.cancel()

    def hedge_wait_s(self, next_node: NodeId, key: bytes) -> float:
        """Return how long to wait before calling this again, or 0 to request `key` from `next_node` now."""
        if not self._fetches:
            return 0.0
        selector = self._selector
        now = self._now()
        next_bytes_per_s = selector.peers.flow(next_node).bytes_per_s
        longest_s = 0.0
        for fetch in self._fetches.values():
            wait_s, fetch.progress = decide_hedge(
                now,
                fetch.progress,
                selector.peers.flow(fetch.node),
                late_s=selector.costs.hedge_after_s(fetch.node, fetch.entries),
                next_s=self._estimate_next_s(fetch.node, next_node, key),
                next_bytes_per_s=next_bytes_per_s,
            )
            longest_s = max(longest_s, wait_s)
        return longest_s

    def _estimate_next_s(self, asked: NodeId, next_node: NodeId, key: bytes) -> float:
        """Return how long `next_node` would need for `key`.

        A congested holder is rarely asked, so it may have recovered unnoticed. Its long times count only as far as the
        `asked` holder shares them.
        """
        costs = self._selector.costs
        now = self._now()
        credible_s = max(HEDGE_MAX_S, costs.recent_fetch_s(now, asked, key))
        usual_s = min(costs.recent_fetch_s(now, next_node, key), credible_s)
        return max(usual_s, self._selector.backlog_s(next_node))

    def _remove(self, task: asyncio.Task[Any]) -> None:
        fetch = self._fetches.pop(task)
        self._selector.change_backlog(fetch.node, -fetch.nbytes)
