"""Notices quickly when a node that others wait for has stopped. A process that hangs breaks no connection.

While another node encodes, a request waits for that node or for the key's owner. The membership notices a stopped
member only after seconds, which is too long for a request. So while any request waits, the watch keeps asking that
node a small question, and takes it for lost as soon as it does not answer. A mistake costs one encode, nothing else.

TCP sends a lost packet again after 200 ms, or within a round trip if a later packet arrives (RFC 8985). So a second and
a third question follow one that is not answered at once.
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

# Most waits are over before the first question. The pause then doubles with each, up to `WATCH_EVERY_S`.
WATCH_FIRST_S = 0.02
WATCH_EVERY_S = 0.1
# The next question of a round follows after the time that 95 of 100 answers take, but at least after `NEXT_S_MIN`: a
# busy device's event loop is 15 to 33 ms late.
QUESTIONS = 3
NEXT_S_MIN = 0.025


class LeaseWatch:
    """Watches the nodes that requests wait for: one series of questions a node, however many requests wait."""

    def __init__(self, neighbourhood: Neighbourhood) -> None:
        self._neighbourhood = neighbourhood
        self._waiting: dict[NodeId, dict[object, Callable[[], None]]] = {}
        self._asking: Tasks[None] = Tasks()

    @contextlib.contextmanager
    def on(self, node: NodeId, key: bytes, on_silent: Callable[[], None]) -> Iterator[None]:
        """Inside this context, keep asking `node` whether it has `key`; call `on_silent` when it stops answering."""
        waiting = self._waiting.get(node)
        if waiting is None:
            waiting = self._waiting[node] = {}
            self._asking.start(self._watch(node, key, waiting))
        me = object()
        waiting[me] = on_silent
        try:
            yield
        finally:
            waiting.pop(me, None)

    async def _watch(self, node: NodeId, key: bytes, waiting: dict[object, Callable[[], None]]) -> None:
        pause_s = WATCH_FIRST_S
        try:
            while True:
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, WATCH_EVERY_S)
                if not waiting:
                    return
                if not await self._is_there(node, key):
                    break
        finally:
            if self._waiting.get(node) is waiting:
                del self._waiting[node]
        for on_silent in list(waiting.values()):
            on_silent()

    async def _is_there(self, node: NodeId, key: bytes) -> bool:
        """Whether `node` answers any question of one round."""
        next_s = max(self._neighbourhood.costs.hedge_after_s(node), NEXT_S_MIN)
        asking: Tasks[set[bytes] | None] = Tasks()
        try:
            for left in range(QUESTIONS, 0, -1):
                # Not timed like other questions: many small answers say nothing about how fast it sends features.
                has = self._neighbourhood.peers.has(node, [key], left * next_s)
                asking.start(has)
                done, _ = await asyncio.wait(asking, timeout=next_s, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    return any(task.result() is not None for task in done)
            return False
        finally:
            asking.cancel()
