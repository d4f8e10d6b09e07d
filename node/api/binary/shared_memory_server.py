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
from typing import TYPE_CHECKING

from ....common import system
from ....common.network.local import is_own_user, peer_credentials
from ....protocol.shared_memory import ACCESS_COUNT_WORD, PAGE_BYTES, RING, RING_WORD

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from ...tiers.memory.shared import SharedMemory

CLIENTS_MAX = 256
# The interval for collecting accesses and updating the heartbeat. It is longer while idle, to save battery.
TICK_S, IDLE_TICK_S = 0.2, 1.0
# The number of keys reported to the eviction policy per tick, across all clients. This takes about 1 ms.
REPORTED_KEYS_MAX = 512
_ACCESSES_MAX = 10_000_000  # A higher count in one tick is implausible.


class _AccessPage:
    """A shared page in which one client records its accesses in a ring buffer."""

    def __init__(self) -> None:
        self._descriptor = system.create_memory_file("edgecache-uses", sealable=True)
        os.ftruncate(self._descriptor, PAGE_BYTES)
        # Seal the size. If a client truncated the page, reading it would kill the node.
        system.seal_size(self._descriptor)
        self.words = memoryview(mmap.mmap(self._descriptor, PAGE_BYTES)).cast("Q")
        self._last_count = 0

    @contextlib.contextmanager
    def descriptor(self) -> Iterator[int]:
        """Yield the page's file descriptor for sending to the client, and close it afterwards."""
        try:
            yield self._descriptor
        finally:
            os.close(self._descriptor)

    def drain(self, limit: int) -> tuple[int, list[int]]:
        """Return the number of accesses since the last call, and up to `limit` of the most recent, oldest first."""
        count = self.words[ACCESS_COUNT_WORD]
        new, self._last_count = min(max(count - self._last_count, 0), _ACCESSES_MAX), count
        first = count - min(new, RING, limit)
        return new, [self.words[RING_WORD + number % RING] for number in range(first, count)]


class SharedMemoryServer:
    """Passes the shared-memory file descriptor to authorized clients and tracks them."""

    def __init__(
        self,
        memory: SharedMemory,
        *,
        group: int | None,
        on_accesses: Callable[[int, Sequence[bytes]], None],
        reclaim: Callable[[], None],
    ) -> None:
        """Create a server for `memory`.

        Args:
            group: A group whose members may also read the memory.
            on_accesses: Called with the number of client reads and the most recent keys.
            reclaim: Called periodically while clients are connected, to reclaim unpinned memory.
        """
        self.memory = memory
        self._group = group
        self._on_accesses = on_accesses
        self._reclaim = reclaim
        self._clients: dict[socket.socket, _AccessPage] = {}
        self._listener: socket.socket | None = None
        self._tick: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._clients)

    def listen(self, listener: socket.socket) -> None:
        """Start accepting clients on `listener`."""
        self._listener = listener
        asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    def close(self) -> None:
        """Stop listening and disconnect all clients."""
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
            self._listener = None
        for client in tuple(self._clients):
            self._disconnect(client)  # Its pinned entries stay in place until the node exits.
        if self._tick is not None:
            self._tick.cancel()

    def _accept(self, listener: socket.socket) -> None:
        """Accept a connection and share the memory with it, unless it is unauthorized or over the limit."""
        try:
            client, _ = listener.accept()
        except OSError:  # The client has already disconnected.
            return
        try:
            client.setblocking(False)
            if len(self._clients) < CLIENTS_MAX and self._is_authorized(client):
                self._share_with(client)
                return
        except OSError:
            pass
        client.close()

    def _share_with(self, client: socket.socket) -> None:
        """Send `client` the descriptors of the memory and a new access page, and start polling that page."""
        page, loop = _AccessPage(), asyncio.get_running_loop()
        self.memory.heartbeat()
        with page.descriptor() as descriptor:
            socket.send_fds(client, [b"\0"], [self.memory.readable, descriptor])
        self._clients[client] = page
        loop.add_reader(client, self._on_readable, client)
        if self._tick is None:
            self._tick = loop.call_later(TICK_S, self._poll)

    def _is_authorized(self, client: socket.socket) -> bool:
        """Return whether the client process runs as the node's user or belongs to the configured group."""
        user, groups = peer_credentials(client)
        return is_own_user(user) or self._group in groups

    def _on_readable(self, client: socket.socket) -> None:
        """Handle socket activity. Data is a request to pin entries for zero-copy reads, and EOF is a disconnect."""
        try:
            is_connected = bool(client.recv(PAGE_BYTES))
        except BlockingIOError:
            return
        except OSError:
            is_connected = False
        if is_connected:
            self.memory.pins.register(client, self._clients[client].words)
        else:
            self._disconnect(client)
            self.memory.pins.unregister(client)
            self._reclaim()

    def _disconnect(self, client: socket.socket) -> None:
        """Collect the client's remaining accesses and close its socket."""
        self._collect_accesses(self._clients.pop(client), REPORTED_KEYS_MAX)
        asyncio.get_running_loop().remove_reader(client)
        client.close()

    def _poll(self) -> None:
        """Update the heartbeat, collect accesses and reclaim memory. Repeat while clients are connected."""
        self.memory.heartbeat()
        limit = REPORTED_KEYS_MAX // max(len(self._clients), 1)
        accesses = sum([self._collect_accesses(page, limit) for page in self._clients.values()])
        self._reclaim()
        self._tick = None
        if self._clients:
            tick_s = TICK_S if accesses else IDLE_TICK_S
            self._tick = asyncio.get_running_loop().call_later(tick_s, self._poll)

    def _collect_accesses(self, page: _AccessPage, limit: int) -> int:
        """Report the new accesses in `page`, with at most `limit` keys, and return their number."""
        count, accesses = page.drain(limit)
        if count:
            self._on_accesses(count, [key for access in accesses if (key := self.memory.key_of(access)) is not None])
        return count
