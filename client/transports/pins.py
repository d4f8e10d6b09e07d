"""Keeps features where they lie in the node's memory, for as long as this program looks at them.

`node/store/memory/pins.py` has the other half. The node drops the pins of a program that has ended, which it sees by
the connection. So the pins keep that open: a view outlives the client that it came from.

A forked process has its parent's views and the same connection. Neither of the two takes back what was pinned before
the fork: that ends when both have let go of the connection.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections import deque
from typing import TYPE_CHECKING, cast

import numpy as np

from ...protocol import native
from ...protocol.shared_memory import BUDGET_WORD, PINS, PINS_WORD, pin_of, rounded

if TYPE_CHECKING:
    import mmap


class _Pinned(np.ndarray[tuple[int], np.dtype[np.uint8]]):
    """The owner of a pin: all that is made of its memoryview keeps it alive."""

    __slots__ = ("age", "number", "pins")
    pins: Pins
    number: int
    age: int

    def __del__(self) -> None:
        if hasattr(self, "pins"):  # else it is part of one
            self.pins.let_go(self)


class Pins:
    """The pins of this program in one node's memory. Any thread may take one, and let go."""

    forks = 0
    """Grows at each fork, in both processes."""
    generation = 0
    """Grows at each fork, in the new process."""

    def __init__(self, page: memoryview, connection: socket.socket | None) -> None:
        """`page` is this program's, in u64 words; `connection` the one to the node."""
        self._page = page
        self._connection = connection
        self._kept_open: socket.socket | None = None
        self._lock = threading.Lock()
        self._free = list(range(PINS))
        self._bytes = 0
        self._let_go: deque[tuple[int, int]] = deque()  # numbers of pins, and bytes
        self._generation = self.generation
        self._fence = native.fence if native.is_built else None  # kept: a view may go when the program ends

    def __del__(self) -> None:
        if self._kept_open is not None:
            self._kept_open.close()

    def ask(self) -> None:
        """Ask the node to let this program pin, once. It says so in the page, and until then nothing is pinned."""
        connection, self._connection = self._connection, None
        if connection is not None and self._fence is not None:
            with contextlib.suppress(OSError):  # the node has ended
                self._kept_open = connection.dup()
                self._kept_open.send(b"\0")

    def has_room(self, size: int) -> bool:
        """Whether so many bytes can probably be pinned."""
        return self._bytes + rounded(size) <= self._page[BUDGET_WORD]

    def pinned(self, memory: mmap.mmap, at: int, size: int) -> memoryview | None:
        """Those bytes of the node's `memory`, read-only; None if this program may pin no more.

        They stay only if their entry is still the same after this call.
        """
        if self._fence is None or self._generation != self.generation:  # the pins are the parent's
            return None
        with self._lock:
            while self._let_go:
                number, freed = self._let_go.popleft()
                self._free.append(number)
                self._bytes -= freed
            if not self._free or not self.has_room(size):
                return None
            number = self._free.pop()
            self._bytes += rounded(size)
        view = cast("_Pinned", np.frombuffer(memory, np.uint8, size, at).view(_Pinned))
        view.age, view.number, view.pins = self.forks, number, self
        self._page[PINS_WORD + number] = pin_of(at, size)
        self._fence()
        return view.data

    def let_go(self, view: _Pinned) -> None:
        """Nothing in this process looks at `view` any more."""
        if view.age == self.forks and self._fence is not None:
            self._fence()  # what was read there was read before
            self._page[PINS_WORD + view.number] = 0
            self._let_go.append((view.number, rounded(view.size)))


def _forks() -> None:
    Pins.forks += 1


def _forked() -> None:
    Pins.generation += 1
    _forks()


if hasattr(os, "register_at_fork"):
    # Before, for the views that both will have; and after, for those that other threads made at that very moment.
    os.register_at_fork(before=_forks, after_in_parent=_forks, after_in_child=_forked)
