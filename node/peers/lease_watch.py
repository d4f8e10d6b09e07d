"""Quickly detects a stalled lease holder or key owner. A hung process does not close its connections.

The SWIM failure detector takes seconds, which is too long for a request that is waiting for a remote encode. While any
request waits for a node, the watchdog polls that node and reports it as soon as it stops responding. A false positive
costs only one redundant encode.

TCP retransmits a lost packet after 200 ms, or within a round trip if a later packet arrives (RFC 8985). A poll without
a prompt response is therefore followed by a second and a third.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from ...common.tasks import Tasks

if TYPE_CHECKING:
    from ..members.ring import NodeId
    from .peer_selector import Neighbourhood

# Most waits end before the first poll. The interval then doubles up to `POLL_INTERVAL_MAX_S`.
WATCH_FIRST_S = 0.02
WATCH_EVERY_S = 0.1
# Attempts are spaced by the peer's p95 latency, but by at least `RETRY_DELAY_S_MIN`, because the event loop of a busy
# device lags by 15 to 33 ms.
QUESTIONS = 3
NEXT_S_MIN = 0.025


class LeaseWatch:
    """Polls the nodes that requests are waiting for. All requests for one node share a polling task."""

    def __init__(self, neighbourhood: Neighbourhood) -> None:
        self._neighbourhood = neighbourhood
        self._waiting: dict[NodeId, dict[object, Callable[[], None]]] = {}
        self._asking: Tasks[None] = Tasks()

    @contextlib.contextmanager
    def on(self, node: NodeId, key: bytes, on_silent: Callable[[], None]) -> Iterator[None]:
        """Poll `node` for `key` while the context is active, and call `on_unresponsive` if it stops responding."""
        callbacks = self._waiting.get(node)
        if callbacks is None:
            callbacks = self._waiting[node] = {}
            self._asking.start(self._watch(node, key, callbacks))
        token = object()
        callbacks[token] = on_silent
        try:
            yield
        finally:
            callbacks.pop(token, None)

    async def _watch(self, node: NodeId, key: bytes, waiting: dict[object, Callable[[], None]]) -> None:
        """Poll `node` until `callbacks` is empty. If it stops responding first, invoke every callback."""
        interval_s = WATCH_FIRST_S
        try:
            while True:
                await asyncio.sleep(interval_s)
                interval_s = min(2 * interval_s, WATCH_EVERY_S)
                if not waiting:
                    return
                if not await self._is_there(node, key):
                    break
        finally:
            if self._waiting.get(node) is waiting:
                del self._waiting[node]
        for callback in list(waiting.values()):
            callback()

    async def _is_there(self, node: NodeId, key: bytes) -> bool:
        """Send up to `POLL_ATTEMPTS` staggered requests to `node`, and return whether it responded."""
        delay_s = max(self._neighbourhood.costs.hedge_after_s(node), NEXT_S_MIN)
        requests: Tasks[set[bytes] | None] = Tasks()
        try:
            for remaining in range(QUESTIONS, 0, -1):
                # Bypass the cost model, because these small responses do not reflect the peer's fetch latency.
                request = self._neighbourhood.peers.has(node, [key], remaining * delay_s)
                requests.start(request)
                done, _ = await asyncio.wait(requests, timeout=delay_s, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    return any(task.result() is not None for task in done)
            return False
        finally:
            requests.cancel()
