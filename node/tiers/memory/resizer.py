"""Resizes the memory store incrementally to the capacity that `PressureController` chooses."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from ....common.tasks import Job
from .memory_store import MemoryStore
from .pressure import MemoryReading, PressureController

# Indexes may use this share of the configured size on top of it. Beyond that, the store shrinks to make space for them.
OVERHEAD_FREE_SHARE = 1 / 16
OVERHEAD_STEPS = 64
PAYLOAD_SHARE_MIN = 1 / 16
# A loan lasts until nobody has asked for one in this time.
LOAN_S, LOAN_SHARE_MAX = 30.0, 1 / 2

_log = logging.getLogger(__name__)


class MemoryResizer:
    """Adapts a store to memory pressure. If `read` is None, only `configure` changes the capacity."""

    def __init__(
        self,
        memory: MemoryStore,
        read: Callable[[], MemoryReading] | None,
        on_resized: Callable[[int], None] | None = None,
    ) -> None:
        self.on_resized = on_resized
        """Called with each new capacity."""
        self.pressure = PressureController(memory.capacity_bytes)
        self._memory = memory
        self._read = read
        self._shrink_lock = asyncio.Lock()
        self._was_reduced = False
        self._lent_bytes, self._lent_until = 0, 0.0

    async def configure(self, configured_bytes: int) -> None:
        """Set the configured capacity and shrink the store to fit. Raises `InvalidValue` if it is out of range."""
        self._resize(configured_bytes, "resized")
        self.pressure.configure(configured_bytes)
        await self._shrink_to_fit()

    async def lend(self, nbytes: int) -> None:
        """Charge `nbytes` of buffers to the store's budget for `LOAN_S`, evicting entries if necessary."""
        if self._read is None:  # Nothing would end the loan.
            return
        self._lent_until = asyncio.get_running_loop().time() + LOAN_S
        self._lent_bytes = min(max(self._lent_bytes, nbytes), int(LOAN_SHARE_MAX * self.pressure.configured_bytes))
        if (budget_bytes := self._budget_after_overhead()) < self._memory.capacity_bytes:
            self._resize(budget_bytes, "capacity")
            await self._shrink_to_fit()

    async def watch(self) -> None:
        """Poll memory usage and resize the store until canceled."""
        if self._read is None:
            return
        job = Job("Resizing the memory tier")
        while True:
            async with job:
                await self._apply_reading(self._read())
                await asyncio.sleep(self.pressure.poll_interval_s)

    async def _apply_reading(self, reading: MemoryReading) -> None:
        """Resize the store in response to one memory reading."""
        pressure, memory = self.pressure, self._memory
        capacity_bytes = pressure.update(asyncio.get_running_loop().time(), reading, memory.resident_bytes)
        is_reduced = capacity_bytes < pressure.configured_bytes
        if is_reduced != self._was_reduced:
            self._was_reduced = is_reduced
            _log.info(
                "Memory capacity is now %d of the configured %d bytes.", capacity_bytes, pressure.configured_bytes
            )
        if asyncio.get_running_loop().time() >= self._lent_until:
            self._lent_bytes = 0
        budget_bytes = self._budget_after_overhead()
        if min(capacity_bytes, budget_bytes) != memory.capacity_bytes:
            self._resize(min(capacity_bytes, budget_bytes), "pressure" if capacity_bytes < budget_bytes else "capacity")
        await self._shrink_to_fit()  # Payloads that were being sent last time may have been released.

    def _budget_after_overhead(self) -> int:
        """Return the part of the configured size that the indexes and any loan leave for entries."""
        configured = self.pressure.configured_bytes
        excess = max(0, self._memory.overhead_bytes + self._lent_bytes - int(OVERHEAD_FREE_SHARE * configured))
        return max(int(PAYLOAD_SHARE_MIN * configured), configured - excess + excess % (configured // OVERHEAD_STEPS))

    def _resize(self, capacity_bytes: int, reason: str) -> None:
        """Set the store's capacity and call `on_resized`. The evictions that follow are counted under `reason`."""
        self._memory.resize(capacity_bytes, reason)
        if self.on_resized is not None:
            self.on_resized(capacity_bytes)

    async def _shrink_to_fit(self) -> None:
        """Shrink until the store is within its capacity, and let other tasks run between the steps."""
        async with self._shrink_lock:
            while not self._memory.shrink_step():
                if not len(self._memory):
                    return  # The remaining memory belongs to payloads that are being sent.
                await asyncio.sleep(0)
