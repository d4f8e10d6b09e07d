"""Memory for features that are decoded again and again.

New memory costs more than decoding into it: the system clears each page when it is first touched. So the memory of an
array that nobody looks at any more waits here for the next one of its size. If none comes for a second it goes back.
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
SMALL_BYTES = 32 * 1024  # Python's and numpy's own allocators keep such memory

SHARED_BYTES_MAX = 2 * 1024 * 1024


def may_share(count: int, tokens: int, dim: int) -> bool:
    """Whether so many features may be parts of one array: whoever keeps one of them keeps the memory of all."""
    return 4 * tokens * dim < SMALL_BYTES or 4 * count * tokens * dim <= SHARED_BYTES_MAX


def on_this_loop() -> Callable[[Callable[[], None]], object]:
    """What `Results` wants, from the running event loop."""
    loop = asyncio.get_running_loop()
    return lambda call: loop.call_soon_threadsafe(loop.call_later, 1.0, call)


class _Block(np.ndarray[tuple[int], np.dtype[np.uint8]]):
    """The owner of an array's memory. It informs its home when nothing refers to it any more."""

    __slots__ = ("home", "memory")
    home: Results
    memory: NDArray[np.uint8]

    def __del__(self) -> None:
        if hasattr(self, "home"):  # else it is part of one
            self.home.keep(self.memory)


class Results:
    """Makes arrays; at most `KEPT_BYTES_MAX` wait for the next. Any thread may ask, and let go."""

    def __init__(self, in_a_second: Callable[[Callable[[], None]], object]) -> None:
        """`in_a_second` takes a function from any thread, and calls it then; RuntimeError if it no longer can."""
        self._in_a_second = in_a_second
        self._is_watched = False
        self._was_asked = False
        self._kept: dict[int, list[NDArray[np.uint8]]] = {}
        self._kept_bytes = 0

    def array(self, tokens: int, dim: int) -> NDArray[np.float32]:
        """An uninitialised float32 array (tokens, dim)."""
        size = 4 * tokens * dim
        if size < SMALL_BYTES:
            return np.empty((tokens, dim), np.float32)
        return np.frombuffer(self.memory(size), np.float32).reshape(tokens, dim)

    def memory(self, size: int) -> memoryview:
        """So many uninitialised bytes."""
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
        """Nobody looks at an array in `memory` any more."""
        if self._kept_bytes + len(memory) > KEPT_BYTES_MAX:
            if len(memory) > KEPT_BYTES_MAX:
                return
            self._kept, self._kept_bytes = {}, 0  # of sizes that are not asked for any more, perhaps
        self._kept_bytes += len(memory)
        self._kept.setdefault(len(memory), []).append(memory)
        if not self._is_watched:
            self._is_watched = True
            self._watch()

    def _watch(self) -> None:
        self._was_asked = False
        try:
            self._in_a_second(self._look)
        except RuntimeError:
            self._give_back()

    def _look(self) -> None:
        if self._was_asked:
            self._watch()
        else:
            self._give_back()

    def _give_back(self) -> None:
        self._kept, self._kept_bytes, self._is_watched = {}, 0, False
