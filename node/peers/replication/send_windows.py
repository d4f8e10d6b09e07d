"""Keeps background replicas from filling a slow connection, where every other request would wait behind them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ...discovery.node_id import NodeId

# A connection that acknowledges within this time is not limited at all.
BACKLOG_S = 0.25
# The limit of any other. Without one, a folder's replicas delayed a label by 23 s on a simulated link of 20 KB/s.
WINDOW_BYTES = 48 * 1024


@dataclass(slots=True, eq=False)
class _Transfer:
    nbytes: int
    started_at: float = 0.0
    may_start: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(slots=True)
class _Queue:
    """The transfers to one peer, oldest first."""

    sending: list[_Transfer] = field(default_factory=list)
    waiting: deque[_Transfer] = field(default_factory=deque)
    window_bytes: int = WINDOW_BYTES

    def has_room(self) -> bool:
        return sum(transfer.nbytes for transfer in self.sending) < self.window_bytes


class SendWindows:
    """Lets transfers to a peer that has fallen behind wait here, instead of in the connection's buffers."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._queues: dict[NodeId, _Queue] = {}  # The callers bound the number of transfers.

    @asynccontextmanager
    async def turn(self, node: NodeId, nbytes: int) -> AsyncIterator[None]:
        """Wait until `nbytes` may be sent to `node`, and count them as unacknowledged until the context exits."""
        queue = self._queues.setdefault(node, _Queue())
        transfer = _Transfer(nbytes)
        if not queue.waiting and (queue.has_room() or self._now() < queue.sending[0].started_at + BACKLOG_S):
            self._start(queue, transfer)
        else:
            queue.waiting.append(transfer)
        try:
            await transfer.may_start.wait()
            yield
        finally:
            if transfer.may_start.is_set():
                self._finish(queue, transfer)
            else:
                queue.waiting.remove(transfer)
            while queue.waiting and queue.has_room():
                self._start(queue, queue.waiting.popleft())
            if not queue.sending:
                del self._queues[node]

    def _start(self, queue: _Queue, transfer: _Transfer) -> None:
        transfer.started_at = self._now()
        transfer.may_start.set()
        queue.sending.append(transfer)

    def _finish(self, queue: _Queue, transfer: _Transfer) -> None:
        """Widen the window as in TCP's slow start. Otherwise, a steady stream would keep a recovered link limited."""
        queue.sending.remove(transfer)
        if queue.waiting and self._now() < transfer.started_at + BACKLOG_S:
            queue.window_bytes += transfer.nbytes
        else:
            queue.window_bytes = WINDOW_BYTES
