"""The sliding window of `edgecache put`, `encode_many` and `/v1/embeddings`.

With each result, the node suggests how many images would keep the cluster's encoders busy. The window grows toward that
number as in TCP's slow start, unless its images would then wait for so long that they might time out.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import Any, TypeVar

from .tasks import start_call

# Twice the images that a node encodes at once by default, so that the next ones are read and uploaded meanwhile.
IN_FLIGHT_MIN = 8
IN_FLIGHT_MAX = 128
IN_FLIGHT_BYTES_MAX = 128 * 1024 * 1024
# Results wait for a slow predecessor for up to this many windows. It would otherwise leave the encoders idle.
LOOKAHEAD_WINDOWS = 4
TIMEOUT_SHARE = 0.5

_Item = TypeVar("_Item")
_T = TypeVar("_T")


class SlidingWindow:
    """Limits the number and the total size of one job's calls in flight. A call that is too large runs alone."""

    def __init__(self) -> None:
        self.size = IN_FLIGHT_MIN
        self.responses = 0
        """The number of responses received so far."""
        self._bytes_max = IN_FLIGHT_BYTES_MAX
        self._in_flight: dict[asyncio.Future[Any], int] = {}
        self._aside: dict[asyncio.Future[Any], None] = {}
        self._finished = asyncio.Event()

    def adapt(self, images: int, nbytes: int = IN_FLIGHT_BYTES_MAX, timeout_share: float = 0.0) -> None:
        """Resize the window toward the node's suggested limits.

        `timeout_share` is the expected latency as a fraction of the timeout. From `TIMEOUT_SHARE`, the window shrinks.
        """
        self.responses += 1
        step = 1 if timeout_share < TIMEOUT_SHARE else -1
        self.size = max(IN_FLIGHT_MIN, min(self.size + step, images, IN_FLIGHT_MAX))
        self._bytes_max = min(nbytes, IN_FLIGHT_BYTES_MAX)

    def has_room(self, nbytes: int) -> bool:
        if not self._in_flight:
            return True
        return len(self._in_flight) < self.size and sum(self._in_flight.values()) + nbytes <= self._bytes_max

    def start(self, call: Awaitable[_T], nbytes: int) -> asyncio.Future[_T]:
        future = start_call(call)
        self._in_flight[future] = nbytes
        future.add_done_callback(self._finish)
        return future

    def step_aside(self) -> None:
        """Give the place of the current call to another, because it no longer needs an encoder."""
        call = asyncio.current_task()
        if call is not None and self._in_flight.pop(call, None) is not None:
            self._aside[call] = None
            self._finished.set()

    async def wait(self) -> None:
        """Wait for the next call to complete. Returns immediately if none is in flight."""
        if self._in_flight:
            self._finished.clear()
            await self._finished.wait()

    async def cancel(self) -> None:
        """Cancel the calls in flight, and wait until they have ended."""
        calls = [*self._in_flight, *self._aside]
        for future in calls:
            future.cancel()
        await asyncio.gather(*calls, return_exceptions=True)

    async def map(
        self,
        work: Callable[[_Item], Awaitable[_T]],
        items: Iterable[_Item],
        size_of: Callable[[_Item], int] = lambda item: 0,
    ) -> AsyncGenerator[_T, None]:
        """Yield `await work(item)` for each item in order. Close the generator to cancel the remaining calls."""
        started: deque[asyncio.Future[_T]] = deque()
        try:
            for item in items:
                nbytes = size_of(item)
                while started:
                    if started[0].done() or len(started) >= LOOKAHEAD_WINDOWS * self.size:
                        yield await started.popleft()
                    elif self.has_room(nbytes):
                        break
                    else:
                        await self.wait()
                started.append(self.start(work(item), nbytes))
            while started:
                yield await started.popleft()
        finally:
            await self.cancel()

    def _finish(self, future: asyncio.Future[Any]) -> None:
        self._in_flight.pop(future, None)
        self._aside.pop(future, None)
        self._finished.set()
        if not future.cancelled():
            future.exception()  # A job stops at its first error, and asyncio would log the others.
