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

from ....common.tasks import TaskSet
from ..peers import REQUEST_TIMEOUT_MIN_S

if TYPE_CHECKING:
    from ...discovery.node_id import NodeId
    from ..peer_selector import PeerSelector

# Most waits end before the first poll. The interval then doubles up to `POLL_INTERVAL_MAX_S`.
POLL_INTERVAL_INITIAL_S = 0.02
POLL_INTERVAL_MAX_S = 0.1
# Attempts are spaced by the peer's p95 latency, but by at least `RETRY_DELAY_S_MIN`, because the event loop of a busy
# device lags by 15 to 33 ms.
POLL_ATTEMPTS = 3
RETRY_DELAY_S_MIN = 0.025


class LeaseWatchdog:
    """Polls the nodes that requests are waiting for. All requests for one node share a polling task."""

    def __init__(self, selector: PeerSelector) -> None:
        self._selector = selector
        self._callbacks: dict[NodeId, dict[object, Callable[[], None]]] = {}
        self._tasks: TaskSet[None] = TaskSet()

    @contextlib.contextmanager
    def watch(self, node: NodeId, key: bytes, on_unresponsive: Callable[[], None]) -> Iterator[None]:
        """Poll `node` for `key` while the context is active, and call `on_unresponsive` if it stops responding."""
        callbacks = self._callbacks.get(node)
        if callbacks is None:
            callbacks = self._callbacks[node] = {}
            self._tasks.start(self._poll(node, key, callbacks))
        token = object()
        callbacks[token] = on_unresponsive
        try:
            yield
        finally:
            callbacks.pop(token, None)

    async def _poll(self, node: NodeId, key: bytes, callbacks: dict[object, Callable[[], None]]) -> None:
        """Poll `node` until `callbacks` is empty. If it stops responding first, invoke every callback."""
        interval_s = POLL_INTERVAL_INITIAL_S
        try:
            while True:
                await asyncio.sleep(interval_s)
                interval_s = min(2 * interval_s, POLL_INTERVAL_MAX_S)
                if not callbacks:
                    return
                if not await self._probe(node, key):
                    break
        finally:
            if self._callbacks.get(node) is callbacks:
                del self._callbacks[node]
        for callback in list(callbacks.values()):
            callback()

    async def _probe(self, node: NodeId, key: bytes) -> bool:
        """Send up to `POLL_ATTEMPTS` staggered requests to `node`, and return whether it responded."""
        delay_s = max(self._selector.costs.hedge_after_s(node), RETRY_DELAY_S_MIN)
        requests: TaskSet[set[bytes] | None] = TaskSet()
        try:
            for remaining in range(POLL_ATTEMPTS, 0, -1):
                # Bypass the cost model, because these small responses do not reflect the peer's fetch latency.
                request = self._selector.peers.has(node, [key], max(remaining * delay_s, REQUEST_TIMEOUT_MIN_S))
                requests.start(request)
                done, _ = await asyncio.wait(requests, timeout=delay_s, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    return any(task.result() is not None for task in done)
            return False
        finally:
            requests.cancel()
