"""Shares the memory tier with clients that run as the node's user, and collects their access records.

These clients can see the features of all namespaces. Other clients use a socket (`client_handler.py`), where they can
read only keys that they know.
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
# The interval for collecting accesses and updating the heartbeat. It is longer while idle, to save battery.
TICK_S, IDLE_TICK_S = 0.2, 1.0
# The number of keys reported to the eviction policy per tick, across all clients. This takes about 1 ms.
TOLD_MAX = 512
_USES_MAX = 10_000_000  # A higher count in one tick is implausible.
# F_SEAL_SHRINK, F_SEAL_GROW and F_SEAL_SEAL from fcntl(2). Some Python builds lack these names.
_F_ADD_SEALS, _SEALS = 1033, 2 | 4 | 1
_OVERFLOW_USER = Path("/proc/sys/fs/overflowuid")


class _Page:
    """A shared page in which one client records its accesses in a ring buffer."""

    def __init__(self) -> None:
        import fcntl  # Not available on every platform.

        self._descriptor = os.memfd_create("edgecache-uses", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        os.ftruncate(self._descriptor, PAGE_BYTES)
        # Seal the size. If a client truncated the page, reading it would kill the node.
        fcntl.fcntl(self._descriptor, _F_ADD_SEALS, _SEALS)
        self.words = memoryview(mmap.mmap(self._descriptor, PAGE_BYTES)).cast("Q")
        self._heard = 0

    @contextlib.contextmanager
    def descriptor(self) -> Iterator[int]:
        """Yield the page's file descriptor for sending to the client, and close it afterwards."""
        try:
            yield self._descriptor
        finally:
            os.close(self._descriptor)

    def uses(self, told_max: int) -> tuple[int, list[int]]:
        """Return the number of accesses since the last call, and up to `limit` of the most recent, oldest first."""
        count = self.words[USES_WORD]
        new, self._heard = min(max(count - self._heard, 0), _USES_MAX), count
        first = count - min(new, RING, told_max)
        return new, [self.words[RING_WORD + number % RING] for number in range(first, count)]


class Sharing:
    """Passes the shared-memory file descriptor to authorized clients and tracks them."""

    def __init__(
        self,
        memory: SharedMemory,
        *,
        group: int | None,
        on_uses: Callable[[int, Sequence[bytes]], None],
        tidy: Callable[[], None],
    ) -> None:
        """Create a server for `memory`.

        Args:
            group: A group whose members may also read the memory.
            on_accesses: Called with the number of client reads and the most recent keys.
            reclaim: Called periodically while clients are connected, to reclaim unpinned memory.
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
        """Start accepting clients on `listener`."""
        self._listening = at
        asyncio.get_running_loop().add_reader(at, self._accept, at)

    def close(self) -> None:
        """Stop listening and disconnect all clients."""
        if self._listening is not None:
            asyncio.get_running_loop().remove_reader(self._listening)
            self._listening.close()
            self._listening = None
        for client in tuple(self._programs):
            self._end(client)  # Its pinned entries stay in place until the node exits.
        if self._tick is not None:
            self._tick.cancel()

    def _accept(self, at: socket.socket) -> None:
        """Accept a connection and share the memory with it, unless it is unauthorized or over the limit."""
        try:
            client, _ = at.accept()
        except OSError:  # The client has already disconnected.
            return
        try:
            client.setblocking(False)
            if len(self._programs) < PROGRAMS_MAX and self._may_read(client):
                self._hand_over(client)
                return
        except OSError:
            pass
        client.close()

    def _hand_over(self, program: socket.socket) -> None:
        """Send `client` the descriptors of the memory and a new access page, and start polling that page."""
        page, loop = _Page(), asyncio.get_running_loop()
        self.memory.beat()
        with page.descriptor() as descriptor:
            socket.send_fds(program, [b"\0"], [self.memory.readable, descriptor])
        self._programs[program] = page
        loop.add_reader(program, self._hear_from, program)
        if self._tick is None:
            self._tick = loop.call_later(TICK_S, self._keep_time)

    def _may_read(self, program: socket.socket) -> bool:
        """Return whether the client process runs as the node's user or belongs to the configured group."""
        user, groups = user_of(program)
        # In a container, all unmapped users share the overflow UID.
        is_own = user == os.geteuid() and str(user) != _OVERFLOW_USER.read_text(encoding="ascii").strip()
        return is_own or self._group in groups

    def _hear_from(self, program: socket.socket) -> None:
        """Handle socket activity. Data is a request to pin entries for zero-copy reads, and EOF is a disconnect."""
        try:
            is_connected = bool(program.recv(PAGE_BYTES))
        except BlockingIOError:
            return
        except OSError:
            is_connected = False
        if is_connected:
            self.memory.pins.allow(program, self._programs[program].words)
        else:
            self._end(program)
            self.memory.pins.end(program)
            self._tidy()

    def _end(self, program: socket.socket) -> None:
        """Collect the client's remaining accesses and close its socket."""
        self._hear(self._programs.pop(program), TOLD_MAX)
        asyncio.get_running_loop().remove_reader(program)
        program.close()

    def _keep_time(self) -> None:
        """Update the heartbeat, collect accesses and reclaim memory. Repeat while clients are connected."""
        self.memory.beat()
        limit = TOLD_MAX // max(len(self._programs), 1)
        accesses = sum([self._hear(page, limit) for page in self._programs.values()])
        self._tidy()
        self._tick = None
        if self._programs:
            tick_s = TICK_S if accesses else IDLE_TICK_S
            self._tick = asyncio.get_running_loop().call_later(tick_s, self._keep_time)

    def _hear(self, page: _Page, told_max: int) -> int:
        """Report the new accesses in `page`, with at most `limit` keys, and return their number."""
        count, accesses = page.uses(told_max)
        if count:
            self._on_uses(count, [key for access in accesses if (key := self.memory.key_of(access)) is not None])
        return count
