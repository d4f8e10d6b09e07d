"""Collects the members' activity counters for the dashboard."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from ...common.tasks import start_call
from ...compat import aio

if TYPE_CHECKING:
    from ...protocol.messages import Activity
    from ..discovery.node_id import NodeId
    from .peer_client import PeerClient

TIMEOUT_S = 1.0
CACHE_TTL_S = 0.9  # Dashboards poll every second. With this cache, several cost the cluster no more than one.
PEERS_MAX = 64  # Nobody reads more rows than this. Further members are listed without their activity.


class ActivityCollector:
    """Fetches the members' activity counters and caches them for just under a second."""

    def __init__(self, peers: PeerClient, now: Callable[[], float]) -> None:
        self._peers = peers
        self._now = now
        self._fetched_at = float("-inf")
        self._responses: asyncio.Future[dict[NodeId, Activity]] | None = None

    async def collect(self, nodes: Sequence[NodeId]) -> dict[NodeId, Activity]:
        """Return the activity of the first `PEERS_MAX` of `nodes`, omitting slow peers.

        Calls within `CACHE_TTL_S` share one result, even if their `nodes` differ.
        """
        now = self._now()
        if self._responses is None or self._responses.cancelled() or now - self._fetched_at >= CACHE_TTL_S:
            self._fetched_at = now
            self._responses = start_call(self._fetch(nodes[:PEERS_MAX]))
        return await aio.shield(self._responses)

    async def _fetch(self, nodes: Sequence[NodeId]) -> dict[NodeId, Activity]:
        """Query `nodes` concurrently and return the responses that arrive in time."""
        responses = await asyncio.gather(*(self._peers.activity(node, TIMEOUT_S) for node in nodes))
        return {node: response for node, response in zip(nodes, responses, strict=True) if response is not None}
