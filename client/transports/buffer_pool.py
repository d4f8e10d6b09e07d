"""A pool of reusable buffers for decoded features.

Allocating fresh memory costs more than decoding into it, because the kernel zeroes each page on first access. The
buffer of an unreferenced array therefore returns to the pool. The pool is emptied after a second without allocations.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

import numpy as np

from ...protocol.frames import uninitialized

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray

KEPT_BYTES_MAX = 512 * 1024 * 1024
SMALL_BYTES = 32 * 1024  # The Python and numpy allocators already reuse smaller buffers.

SHARED_BYTES_MAX = 2 * 1024 * 1024


def may_share(count: int, tokens: int, dim: int) -> bool:
    """Return whether a batch is small enough to share one buffer, which any single item would keep alive."""
    return 4 * tokens * dim < SMALL_BYTES or 4 * count * tokens * dim <= SHARED_BYTES_MAX


def on_this_loop() -> Callable[[Callable[[], None]], object]:
    """Return a thread-safe function that runs a callback one second later on the current event loop."""
    loop = asyncio.get_running_loop()
    return lambda call: loop.call_soon_threadsafe(loop.call_later, 1.0, call)


class _Block(np.ndarray[tuple[int], np.dtype[np.uint8]]):
    """Owns a pooled buffer and returns it to the pool when the last reference is dropped."""

    __slots__ = ("home", "memory")
    home: Results
    memory: NDArray[np.uint8]

    def __del__(self) -> None:
        if hasattr(self, "home"):  # Slices of the owner have no pool.
            self.home.keep(self.memory)


class Results:
    """A thread-safe pool of buffers by size, which retains at most `POOLED_BYTES_MAX`."""

    def __init__(self, in_a_second: Callable[[Callable[[], None]], object]) -> None:
        """Create an empty pool.

        `schedule` must accept a callback from any thread and run it a second later, or raise `RuntimeError`.
        """
        self._in_a_second = in_a_second
        self._is_watched = False
        self._was_asked = False
        self._kept: dict[int, list[NDArray[np.uint8]]] = {}
        self._kept_bytes = 0

    def array(self, tokens: int, dim: int) -> NDArray[np.float32]:
        """Return an uninitialized float32 array of shape (tokens, dim)."""
        size = 4 * tokens * dim
        if size < SMALL_BYTES:
            return np.empty((tokens, dim), np.float32)
        return np.frombuffer(self.memory(size), np.float32).reshape(tokens, dim)

    def memory(self, size: int) -> memoryview:
        """Return an uninitialized buffer of `size` bytes."""
        if size < SMALL_BYTES:
            return uninitialized(size)
        self._was_asked = True
        try:
            memory = self._kept[size].pop()
            self._kept_bytes -= size
        except (KeyError, IndexError):
            memory = np.empty(size, np.uint8)
        block = cast("_Block", memory.view(_Block))
        block.home, block.memory = self, memory
        return block.data

    def keep(self, memory: NDArray[np.uint8]) -> None:
        """Return an unreferenced buffer to the pool."""
        if self._kept_bytes + len(memory) > KEPT_BYTES_MAX:
            if len(memory) > KEPT_BYTES_MAX:
                return
            self._kept, self._kept_bytes = {}, 0  # The pooled sizes may no longer be in demand.
        self._kept_bytes += len(memory)
        self._kept.setdefault(len(memory), []).append(memory)
        if not self._is_watched:
            self._is_watched = True
            self._watch()

    def _watch(self) -> None:
        """Schedule the next idle check, or empty the pool if the event loop has closed."""
        self._was_asked = False
        try:
            self._in_a_second(self._look)
        except RuntimeError:
            self._give_back()

    def _look(self) -> None:
        """Empty the pool if nothing was allocated since the last check. Otherwise, schedule another check."""
        if self._was_asked:
            self._watch()
        else:
            self._give_back()

    def _give_back(self) -> None:
        """Free all pooled buffers."""
        self._kept, self._kept_bytes, self._is_watched = {}, 0, False
