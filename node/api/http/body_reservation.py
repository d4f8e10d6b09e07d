"""The request memory of one body, from its admission until its release."""

from __future__ import annotations

import asyncio

from .request_memory import RESERVE_TIMEOUT_S, BudgetShare, MemoryBudget

# A stream or a slow body reserves this many times what has arrived, so that it seldom has to wait.
GROWTH_FACTOR = 1.25
PACE_CHECK_INTERVAL_S = 1.0


class BodyReservation:
    """Holds memory for a body of up to `bytes_max` in `budget`, and also in `bulk` if there is one.

    A body of known length starts with all of it, so that concurrent bodies queue instead of running out of memory
    halfway. It returns what it has not filled if the requests in that queue would time out before it has arrived.
    A body that needs more than it holds continues in `overflow`.
    """

    def __init__(self, bytes_max: int, budget: BudgetShare, overflow: BudgetShare, bulk: MemoryBudget | None) -> None:
        self._bytes_max = bytes_max
        self._budget = budget
        self._overflow = overflow
        self._bulk = bulk
        self._held_bytes = 0
        self._bulk_bytes = 0
        self._arrived_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    async def acquire(self, size: int) -> None:
        """Wait for the first `size` bytes. Raises `Problem` (429) if the node is too busy."""
        if self._bulk is not None:
            await self._bulk.acquire(size)
            self._bulk_bytes = size
        await self._budget.acquire(size)
        self._held_bytes = size

    def watch_pace(self, elapsed_s: float = 0.0) -> None:
        """Shrink the reservation as soon as the body, whose length must be `bytes_max`, turns out to be slow."""
        missing_bytes = self._bytes_max - self._arrived_bytes
        if missing_bytes * elapsed_s > self._arrived_bytes * RESERVE_TIMEOUT_S:
            self.shrink(min(self._held_bytes, int(GROWTH_FACTOR * self._arrived_bytes)))
        else:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(PACE_CHECK_INTERVAL_S, self.watch_pace, elapsed_s + PACE_CHECK_INTERVAL_S)

    async def cover(self, arrived_bytes: int) -> None:
        """Grow to at least `arrived_bytes`, waiting if necessary. Raises `Problem` (429) if the node is too busy."""
        self._arrived_bytes = arrived_bytes
        if arrived_bytes <= self._held_bytes:
            return
        wanted = min(self._bytes_max, int(GROWTH_FACTOR * arrived_bytes))
        if self._budget is self._overflow:
            await self._budget.grow(self._held_bytes, wanted - self._held_bytes)
        else:  # It joins the queue of large requests, whose bound covers what it has read so far.
            self.shrink(0)
            self._budget = self._overflow
            await self._budget.acquire(wanted)
        self._held_bytes = wanted
        if self._bulk is not None:  # This budget only delays new images.
            self._bulk.charge(wanted - self._bulk_bytes)
            self._bulk_bytes = wanted

    def shrink(self, size: int) -> None:
        """Keep only `size` bytes, and stop watching the pace."""
        if self._timer is not None:
            self._timer.cancel()
        self._budget.release(self._held_bytes - size)
        self._held_bytes = size
        if self._bulk is not None:
            self._bulk.release(self._bulk_bytes - size)
            self._bulk_bytes = size

    def release(self) -> None:
        self.shrink(0)
