"""Keeps the members' offers up to date while this node has images for them."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, NamedTuple

from ....common.tasks import spawn

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from ...discovery.node_id import NodeId
    from ..peer_client import PeerClient
    from .offer_table import OfferTable

POLL_INTERVAL_S = 0.5
# An older offer is not used.
OFFER_AGE_MAX_S = 1.0
# A member that makes no offer for this long counts as unresponsive. A saturated Wi-Fi link can delay one by a second.
SILENCE_MAX_S = 2.5
OFFER_WAIT_MAX_S = 0.5
# How long to wait for more offers after the first. A busy device's event loop lags by 15 to 33 ms.
OFFER_GRACE_S = 0.035


class _Poll(NamedTuple):
    task: asyncio.Task[None]
    started_at: float


class OfferPoller:
    """Requests offers in the background. All images share one request per member and encoder."""

    def __init__(self, peers: PeerClient, offers: OfferTable, now: Callable[[], float]) -> None:
        self._peers = peers
        self._offers = offers
        self._now = now
        self._polls: dict[tuple[NodeId, bytes], _Poll] = {}

    def refresh(self, nodes: Iterable[NodeId], encoder: bytes) -> None:
        """Request an offer from each of `nodes` that has not just made one."""
        now = self._now()
        for node in nodes:
            if (node, encoder) not in self._polls and not self._offers.latest(node, encoder, now - POLL_INTERVAL_S):
                self._polls[node, encoder] = _Poll(spawn(self._poll(node, encoder)), now)

    async def wait(self, nodes: Sequence[NodeId], encoder: bytes, until: float) -> None:
        """Wait for the `nodes` that have no current offer, but only briefly once one of them accepts images."""
        while True:
            now = self._now()
            pending: list[_Poll] = []
            patience_s = OFFER_WAIT_MAX_S
            for node in nodes:
                offer = self._offers.latest(node, encoder, now - OFFER_AGE_MAX_S)
                if offer is None and (node, encoder) in self._polls:
                    pending.append(self._polls[node, encoder])
                elif offer is not None and offer.free_bytes:
                    patience_s = OFFER_GRACE_S
            if not pending:
                return
            timeout_s = min(until, max(poll.started_at for poll in pending) + patience_s) - now
            if timeout_s <= 0:
                return
            tasks = [poll.task for poll in pending]
            done, _ = await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                return

    async def close(self) -> None:
        tasks = [poll.task for poll in self._polls.values()]
        self._polls.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _poll(self, node: NodeId, encoder: bytes) -> None:
        # This bypasses the latency estimates, because a member that is slow to offer may still serve hits quickly.
        try:
            if (offer := await self._peers.request_offer(node, encoder, SILENCE_MAX_S)) is not None:
                self._offers.record_offer(self._now(), node, encoder, offer)
        finally:
            self._polls.pop((node, encoder), None)
