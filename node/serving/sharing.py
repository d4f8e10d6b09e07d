"""Hands this node's memory to programs of its own user, and hears from them which features they use there.

Such a program sees the features of all namespaces. All others ask over a socket (`programs.py`), where they find only
what they can name.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING

from ...common.network.local import user_of
from ...protocol.shared_memory import PAGE_BYTES, RING, RING_WORD, USES_WORD

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from ..store.memory.shared import SharedMemory

PROGRAMS_MAX = 256
# How often the node hears of uses, and says that it lives; less often while nobody uses anything, to spare a battery.
TICK_S, IDLE_TICK_S = 0.2, 1.0
# Keys that are told to the eviction policy at a time, of all programs together: about a millisecond of its work.
TOLD_MAX = 512
_USES_MAX = 10_000_000  # a program that says it used more in a tick is wrong
# fcntl(2): no shorter, no longer, and so for good. Not every Python has the names.
_F_ADD_SEALS, _SEALS = 1033, 2 | 4 | 1
_OVERFLOW_USER = Path("/proc/sys/fs/overflowuid")


class _Page:
    """The page that one program writes."""

    def __init__(self) -> None:
        import fcntl  # not on every system

        self._descriptor = os.memfd_create("edgecache-uses", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        os.ftruncate(self._descriptor, PAGE_BYTES)
        # The node reads it, and would be killed where a program had cut it off.
        fcntl.fcntl(self._descriptor, _F_ADD_SEALS, _SEALS)
        self.words = memoryview(mmap.mmap(self._descriptor, PAGE_BYTES)).cast("Q")
        self._heard = 0

    @contextlib.contextmanager
    def descriptor(self) -> Iterator[int]:
        """For the program; closed afterwards."""
        try:
            yield self._descriptor
        finally:
            os.close(self._descriptor)

    def uses(self, told_max: int) -> tuple[int, list[int]]:
        """How many uses are new, and the last of them, the latest last."""
        count = self.words[USES_WORD]
        new, self._heard = min(max(count - self._heard, 0), _USES_MAX), count
        first = count - min(new, RING, told_max)
        return new, [self.words[RING_WORD + number % RING] for number in range(first, count)]


class Sharing:
    """The programs that read this node's memory."""

    def __init__(
        self,
        memory: SharedMemory,
        *,
        group: int | None,
        on_uses: Callable[[int, Sequence[bytes]], None],
        tidy: Callable[[], None],
    ) -> None:
        """`group`: its programs may read as well. `on_uses` hears how many features programs used, and the last keys.

        `tidy` is called now and then while there are programs.
        """
        self.memory = memory
        self._group = group
        self._on_uses = on_uses
        self._tidy = tidy
        self._programs: dict[socket.socket, _Page] = {}
        self._listening: socket.socket | None = None
        self._tick: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._programs)

    def listen(self, at: socket.socket) -> None:
        """Hand the memory to programs that connect there."""
        self._listening = at
        asyncio.get_running_loop().add_reader(at, self._accept, at)

    def close(self) -> None:
        """Accept no more programs, and end with the others."""
        if self._listening is not None:
            asyncio.get_running_loop().remove_reader(self._listening)
            self._listening.close()
            self._listening = None
        for program in tuple(self._programs):
            self._end(program)  # what it looks at stays where it is until this node has ended
        if self._tick is not None:
            self._tick.cancel()

    def _accept(self, at: socket.socket) -> None:
        try:
            program, _ = at.accept()
        except OSError:  # it has gone again
            return
        try:
            program.setblocking(False)
            if len(self._programs) < PROGRAMS_MAX and self._may_read(program):
                self._hand_over(program)
                return
        except OSError:
            pass
        program.close()

    def _hand_over(self, program: socket.socket) -> None:
        page, loop = _Page(), asyncio.get_running_loop()
        self.memory.beat()
        with page.descriptor() as descriptor:
            socket.send_fds(program, [b"\0"], [self.memory.readable, descriptor])
        self._programs[program] = page
        loop.add_reader(program, self._hear_from, program)
        if self._tick is None:
            self._tick = loop.call_later(TICK_S, self._keep_time)

    def _may_read(self, program: socket.socket) -> bool:
        user, groups = user_of(program)
        # In a container, all users whom it does not know have one number.
        is_own = user == os.geteuid() and str(user) != _OVERFLOW_USER.read_text(encoding="ascii").strip()
        return is_own or self._group in groups

    def _hear_from(self, program: socket.socket) -> None:
        """A program wants to look at features where they lie, or it has ended."""
        try:
            is_there = bool(program.recv(PAGE_BYTES))
        except BlockingIOError:
            return
        except OSError:
            is_there = False
        if is_there:
            self.memory.pins.allow(program, self._programs[program].words)
        else:
            self._end(program)
            self.memory.pins.end(program)
            self._tidy()

    def _end(self, program: socket.socket) -> None:
        self._hear(self._programs.pop(program), TOLD_MAX)
        asyncio.get_running_loop().remove_reader(program)
        program.close()

    def _keep_time(self) -> None:
        self.memory.beat()
        told_max = TOLD_MAX // max(len(self._programs), 1)
        uses = sum([self._hear(page, told_max) for page in self._programs.values()])
        self._tidy()
        self._tick = None
        if self._programs:
            tick_s = TICK_S if uses else IDLE_TICK_S
            self._tick = asyncio.get_running_loop().call_later(tick_s, self._keep_time)

    def _hear(self, page: _Page, told_max: int) -> int:
        count, uses = page.uses(told_max)
        if count:
            self._on_uses(count, [key for use in uses if (key := self.memory.key_of(use)) is not None])
        return count
