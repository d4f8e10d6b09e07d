"""Collects the members' activity counters for the dashboard."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ...protocol.messages import Activity
    from ..members.ring import NodeId
    from .calls import PeerCalls

ANSWER_S = 1.0
FRESH_S = 0.9  # Dashboards poll every second. With this cache, several cost the cluster no more than one.
ASKED_MAX = 64  # Nobody reads more rows than this. Further members are listed without their activity.


class Activities:
    """Fetches the members' activity counters and caches them for just under a second."""

    def __init__(self, peers: PeerCalls, now: Callable[[], float]) -> None:
        self._peers = peers
        self._now = now
        self._asked_at = float("-inf")
        self._answers: asyncio.Future[dict[NodeId, Activity]] | None = None

    async def of(self, nodes: Sequence[NodeId]) -> dict[NodeId, Activity]:
        """Return the activity of each of `nodes` that responds in time. Older releases do not report activity."""
        now = self._now()
        if self._answers is None or self._answers.cancelled() or now - self._asked_at >= FRESH_S:
            self._asked_at = now
            self._answers = asyncio.ensure_future(self._ask(nodes[:ASKED_MAX]))
        return await asyncio.shield(self._answers)

    async def _ask(self, nodes: Sequence[NodeId]) -> dict[NodeId, Activity]:
        """Query `nodes` concurrently and return the responses that arrive in time."""
        responses = await asyncio.gather(*(self._peers.activity(node, ANSWER_S) for node in nodes))
        return {node: response for node, response in zip(nodes, responses, strict=True) if response is not None}
