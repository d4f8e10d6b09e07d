"""Resizes the memory store incrementally to the capacity that `PressureController` chooses."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from .memory import MemoryStore
from .pressure import Pressure, Reading

_log = logging.getLogger(__name__)


class Resizing:
    """Adapts a store to memory pressure. If `read` is None, only `configure` changes the capacity."""

    def __init__(
        self,
        memory: MemoryStore,
        read: Callable[[], Reading] | None,
        on_resized: Callable[[int], None] | None = None,
    ) -> None:
        self.on_resized = on_resized
        """Called with each new capacity."""
        self.pressure = Pressure(memory.capacity_bytes)
        self._memory = memory
        self._read = read
        self._settling = asyncio.Lock()
        self._was_short = False

    async def give(self, given_bytes: int) -> None:
        """Set the configured capacity and shrink the store to fit. Raises `InvalidValue` if it is out of range."""
        self._resize(given_bytes, "resized")
        self.pressure.give(given_bytes)
        await self._settle()

    async def watch(self) -> None:
        """Poll memory usage and resize the store until canceled. Errors are logged and do not stop the loop."""
        if self._read is None:
            return
        has_failed = False
        while True:
            try:
                await self._follow(self._read())
                has_failed = False
            except Exception:
                if not has_failed:  # Log only the first of consecutive failures.
                    _log.exception("The memory tier cannot adapt to the available memory.")
                has_failed = True
            await asyncio.sleep(self.pressure.read_again_in_s)

    async def _follow(self, reading: Reading) -> None:
        """Resize the store in response to one memory reading."""
        pressure, memory = self.pressure, self._memory
        capacity_bytes = pressure.read(asyncio.get_running_loop().time(), reading, memory.resident_bytes)
        is_reduced = capacity_bytes < pressure.given_bytes
        if is_reduced != self._was_short:
            self._was_short = is_reduced
            _log.info("Memory capacity is now %d of the configured %d bytes.", capacity_bytes, pressure.given_bytes)
        if capacity_bytes != memory.capacity_bytes:
            self._resize(capacity_bytes, "pressure")
        await self._settle()  # Payloads that were being sent last time may have been released.

    def _resize(self, capacity_bytes: int, reason: str) -> None:
        """Set the store's capacity and call `on_resized`."""
        self._memory.resize(capacity_bytes, reason)
        if self.on_resized is not None:
            self.on_resized(capacity_bytes)

    async def _settle(self) -> None:
        """Shrink until the store is within its capacity, and let other tasks run between the steps."""
        async with self._settling:
            while not self._memory.settle():
                if not len(self._memory):
                    return  # The remaining memory belongs to payloads that are being sent.
                await asyncio.sleep(0)
