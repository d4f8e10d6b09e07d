"""An asyncio transport for one end of a simulated TCP connection."""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol, cast

from .links import NetworkPath
from .virtual_time import running_loop

_transport_ids = itertools.count()


class StreamNetwork(Protocol):
    """The part of `InMemoryNetwork` that a connection uses."""

    bytes_sent: int
    is_healthy: bool

    def deliver(self, source: str, target: str, action: Callable[[], None]) -> None: ...


class StreamHost(Protocol):
    """The part of `Host` that a connection uses."""

    name: str
    address: str
    tunnel_address: str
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
        self,
        host: StreamHost,
        remote: StreamHost,
        path: NetworkPath,
        protocol: asyncio.BaseProtocol,
        port: int,
        *,
        is_tunneled: bool = False,
    ) -> None:
        """Create the end of a connection on `host`. `port` is the remote port."""
        self._loop = running_loop()
        here, there = (end.tunnel_address if is_tunneled else end.address for end in (host, remote))
        # If the real CPU time decided which frames are compressed, a seed would not determine the run.
        super().__init__({"sockname": (here, 0), "peername": (there, port), "cpu_clock": self._loop.time})
        self.number = next(_transport_ids)
        self.other: InMemoryTransport
        self._host = host
        self._remote = remote
        self._path = path
        self._protocol = cast(asyncio.BufferedProtocol, protocol)
        self._network = host.network
        self._send_queue: deque[Callable[[], None] | Any] = deque()  # Buffers, followed by a close or reset callback.
        self._unsent: list[Callable[[], None] | Any] = []  # The rest of a long write, and everything behind it.
        self._in_flight_bytes = 0
        self._high_water_bytes = 64 * 1024
        self._is_paused = False
        self._is_reading = True
        self._unread: list[Any] = []  # Usually empty.
        self._is_closing = False
        self._is_closed = False
        self.is_black_holed = False
        """Whether all data is silently dropped because one end has changed its address."""
        host.transports[self.number] = self

    # -- asyncio.Transport--------------------------------------------------------------------------------------

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the number of bytes in flight above which the protocol is paused. `low` is ignored."""
        self._high_water_bytes = 64 * 1024 if high is None else high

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
        self._in_flight_bytes += size
        self._send(data, size)
        if self._in_flight_bytes > self._high_water_bytes and not self._is_paused:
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
            self._feed_protocol(self._unread.pop(0))

    def close(self) -> None:
        """Close the connection. The other end receives EOF after all data written so far."""
        if not self._is_closing:
            self._is_closing = True
            self._send(self.other.on_eof, 0)
            self._loop.call_soon(self._finish_close, None)

    def abort(self) -> None:
        """Reset the connection. The other end receives `ConnectionResetError`."""
        if not self._is_closed:
            self._is_closing = True
            self._send(lambda: self.other.on_reset(ConnectionResetError("connection reset by peer")), 0)
            self._loop.call_soon(self._finish_close, None)

    # -- delivery ------------------------ -----------------------------------------------------------------------

    def _send(self, item: Callable[[], None] | Any, size: int) -> None:
        """Schedule a buffer of `size` bytes, an EOF or a reset to reach the other end after everything before it."""
        now = self._loop.time()
        if self._unsent:
            self._unsent.append(item)
        elif self._path.next_piece_bytes(now, size) < size:
            self._unsent.append(item)
            self._send_piece()
        else:
            self._send_queue.append(item)
            self._loop.post_at(self._path.transmit(now, size), self._deliver_next)

    def _send_piece(self) -> None:
        """Transmit the start of the first unsent item, and continue once that has left."""
        now = self._loop.time()
        item = self._unsent.pop(0)
        size = 0
        if not callable(item):
            view = memoryview(item)
            size = self._path.next_piece_bytes(now, len(view), is_split=True)
            item = view[:size]
            if size < len(view):
                self._unsent.insert(0, view[size:])
        self._send_queue.append(item)
        self._loop.post_at(self._path.transmit(now, size), self._deliver_next)
        if self._unsent:
            self._loop.post_at(self._path.sent_at, self._send_piece)

    def _deliver_next(self) -> None:
        """Pass the oldest in-flight item to the other end, subject to the current network faults."""
        item = self._send_queue.popleft()
        if self.is_black_holed:
            return
        if not callable(item):
            if self._network.is_healthy:
                self.other.receive(item)
                return
            item = functools.partial(self.other.receive, item)
        self._network.deliver(self._host.name, self._remote.name, item)

    def receive(self, data: Any) -> None:
        """Pass incoming data to the protocol, or buffer it while reading is paused."""
        if self._is_closed or self._is_closing:
            return
        self._host.bytes_received += len(data)
        if self._is_reading:
            self._feed_protocol(data)
        else:
            self._unread.append(data)

    def _feed_protocol(self, data: Any) -> None:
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
        self.other.on_ack(size)

    def on_ack(self, size: int) -> None:
        """Account for `size` bytes read by the other end, and resume writing at the low-water mark."""
        self._in_flight_bytes -= size
        if self._is_paused and self._in_flight_bytes <= self._high_water_bytes // 4 and not self._is_closed:
            self._is_paused = False
            self._protocol.resume_writing()

    def on_eof(self) -> None:
        if not self._is_closed:
            self._protocol.eof_received()
            self.close()

    def on_reset(self, error: Exception) -> None:
        self._is_closing = True
        self._finish_close(error)

    def _finish_close(self, error: Exception | None) -> None:
        """Unregister the transport and call `connection_lost`, at most once."""
        if not self._is_closed:
            self._is_closed = True
            self._host.transports.pop(self.number, None)
            self._protocol.connection_lost(error)
