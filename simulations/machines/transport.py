"""An asyncio transport for one end of a simulated TCP connection."""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol, cast

from .links import Path
from .virtual_time import running_loop

_numbers = itertools.count()


class StreamNetwork(Protocol):
    """The part of `InMemoryNetwork` that a connection uses."""

    bytes_sent: int
    is_whole: bool

    def deliver(self, source: str, target: str, action: Callable[[], None]) -> None: ...


class StreamHost(Protocol):
    """The part of `Host` that a connection uses."""

    name: str
    address: str
    transports: dict[int, InMemoryTransport]
    bytes_sent: int
    bytes_received: int

    @property
    def network(self) -> StreamNetwork: ...


class InMemoryTransport(asyncio.Transport):
    """Delivers written buffers to the other end by reference, after the path's simulated delay.

    A buffer must not be modified after it is written. Nodes write only payloads and frames, which never change.
    """

    def __init__(
        self, host: StreamHost, remote: StreamHost, path: Path, protocol: asyncio.BaseProtocol, port: int
    ) -> None:
        """Create the end of a connection on `host`. `port` is the remote port."""
        super().__init__({"sockname": (host.address, 0), "peername": (remote.address, port)})
        self.number = next(_numbers)
        self.other: InMemoryTransport
        self._host = host
        self._remote = remote
        self._path = path
        self._protocol = cast(asyncio.BufferedProtocol, protocol)
        self._loop = running_loop()
        self._network = host.network
        self._underway: deque[Callable[[], None] | Any] = deque()  # Buffers, followed by a close or reset callback.
        self._in_flight = 0
        self._high = 64 * 1024
        self._is_paused = False
        self._is_reading = True
        self._unread: list[Any] = []  # Usually empty.
        self._is_closing = False
        self._is_over = False
        self.leads_nowhere = False
        """Whether all data is silently dropped because one end has changed its address."""
        host.transports[self.number] = self

    # -- asyncio.Transport--------------------------------------------------------------------------------------

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the number of bytes in flight above which the protocol is paused. `low` is ignored."""
        self._high = 64 * 1024 if high is None else high

    def is_closing(self) -> bool:
        """Return whether the transport is closing or closed."""
        return self._is_closing

    def write(self, data: Any) -> None:
        """Send a buffer, which must not change afterwards."""
        if self._is_closing or not data:
            return
        size = len(data)
        self._network.bytes_sent += size
        self._host.bytes_sent += size
        self._in_flight += size
        self._underway.append(data)
        self._loop.post_at(self._path.carry(self._loop.time(), size), self._arrive)
        if self._in_flight > self._high and not self._is_paused:
            self._is_paused = True
            self._protocol.pause_writing()

    def writelines(self, list_of_data: Any) -> None:
        """Send buffers in order."""
        for data in list_of_data:
            self.write(data)

    def pause_reading(self) -> None:
        """Buffer incoming data until `resume_reading` is called."""
        self._is_reading = False

    def resume_reading(self) -> None:
        """Deliver the buffered data and resume normal delivery."""
        self._is_reading = True
        while self._unread and self._is_reading:
            self._give(self._unread.pop(0))

    def close(self) -> None:
        """Close the connection. The other end receives EOF after all data written so far."""
        if not self._is_closing:
            self._is_closing = True
            self._last(self.other._ended)
            self._loop.call_soon(self._over, None)

    def abort(self) -> None:
        """Reset the connection. The other end receives `ConnectionResetError`."""
        if not self._is_over:
            self._is_closing = True
            self._last(lambda: self.other._broken(ConnectionResetError("connection reset by peer")))
            self._loop.call_soon(self._over, None)

    # -- delivery ------------------------ -----------------------------------------------------------------------

    def _last(self, action: Callable[[], None]) -> None:
        """Schedule `action`, an EOF or a reset, to reach the other end after all data in flight."""
        self._underway.append(action)
        self._loop.post_at(self._path.carry(self._loop.time(), 0), self._arrive)

    def _arrive(self) -> None:
        """Pass the oldest in-flight item to the other end, subject to the current network faults."""
        item = self._underway.popleft()
        if self.leads_nowhere:
            return
        if not callable(item):
            if self._network.is_whole:
                self.other._receive(item)
                return
            item = functools.partial(self.other._receive, item)
        self._network.deliver(self._host.name, self._remote.name, item)

    def _receive(self, data: Any) -> None:
        """Pass incoming data to the protocol, or buffer it while reading is paused."""
        if self._is_over or self._is_closing:
            return
        self._host.bytes_received += len(data)
        if self._is_reading:
            self._give(data)
        else:
            self._unread.append(data)

    def _give(self, data: Any) -> None:
        """Copy `data` into the protocol's receive buffers and acknowledge it to the sender."""
        size = len(data)
        buffer = cast(memoryview, self._protocol.get_buffer(size))
        if len(buffer) >= size:  # The common case.
            buffer[:size] = data
            self._protocol.buffer_updated(size)
        else:
            view = memoryview(data)
            while view and not self._is_closing:
                buffer = memoryview(self._protocol.get_buffer(len(view)))
                count = min(len(buffer), len(view))
                buffer[:count] = view[:count]
                view = view[count:]
                self._protocol.buffer_updated(count)
        self.other._was_read(size)

    def _was_read(self, size: int) -> None:
        """Account for `size` bytes read by the other end, and resume writing at the low-water mark."""
        self._in_flight -= size
        if self._is_paused and self._in_flight <= self._high // 4 and not self._is_over:
            self._is_paused = False
            self._protocol.resume_writing()

    def _ended(self) -> None:
        if not self._is_over:
            self._protocol.eof_received()
            self.close()

    def _broken(self, error: Exception) -> None:
        self._is_closing = True
        self._over(error)

    def _over(self, error: Exception | None) -> None:
        """Unregister the transport and call `connection_lost`, at most once."""
        if not self._is_over:
            self._is_over = True
            self._host.transports.pop(self.number, None)
            self._protocol.connection_lost(error)
