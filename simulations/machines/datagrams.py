"""Simulated UDP, with the delay, reordering and packet loss of the underlying links."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Protocol

from ...common.network.base import Address
from .links import AccessLink
from .virtual_time import running_loop

IP_HEADERS_BYTES = 28
# Linux buffers 208 KB for a process that is not reading, and charges about 800 bytes per small datagram.
UNREAD_MAX = 256


class DatagramNetwork(Protocol):
    """The part of `InMemoryNetwork` that a datagram socket uses."""

    bytes_sent: int
    is_healthy: bool

    def host_at(self, address: str, source: str = "") -> DatagramHost | None: ...
    def is_cut(self, source: str, target: str) -> bool: ...
    def is_frozen(self, host: str) -> bool: ...


class DatagramHost(Protocol):
    """The part of `Host` that a datagram socket uses."""

    name: str
    address: str
    tunnel_address: str
    access: AccessLink
    sockets: dict[int, InMemoryDatagrams]
    bytes_sent: int
    bytes_received: int
    datagrams_sent: int

    @property
    def network(self) -> DatagramNetwork: ...


class InMemoryDatagrams:
    """A simulated UDP socket."""

    def __init__(
        self, host: DatagramHost, port: int, receive: Callable[[bytes, Address], None], rng: random.Random
    ) -> None:
        self._host = host
        self._network = host.network
        self._loop = running_loop()
        self._port = port
        self.receive = receive
        self._rng = rng
        self._unread: list[tuple[bytes, Address]] = []

    def send(self, data: bytes, address: Address) -> None:
        """Send a datagram. It is silently dropped if the path is cut, nothing is listening or the link loses it."""
        network, source = self._network, self._host
        if source.sockets.get(self._port) is not self:
            return
        if not network.is_healthy and network.is_frozen(source.name):
            return
        size = len(data)
        network.bytes_sent += size
        source.bytes_sent += size
        source.datagrams_sent += 1
        target = network.host_at(address[0], source.name)
        if target is None:
            return
        arrives_at = source.access.transmit_packet(self._loop.time(), size + IP_HEADERS_BYTES, target.access, self._rng)
        if arrives_at is not None:
            self._loop.post_at(arrives_at, self._deliver, data, target, address)

    def _deliver(self, data: bytes, target: DatagramHost, address: Address) -> None:
        """Deliver a datagram to `target`. Buffer it if the process is frozen, and drop it if the path is cut."""
        socket = target.sockets.get(address[1])
        source = self._host.tunnel_address if address[0] == target.tunnel_address else self._host.address
        if socket is None:
            return
        network = self._network
        if not network.is_healthy:
            if network.is_cut(self._host.name, target.name):
                return
            if network.is_frozen(target.name):
                socket.buffer(data, (source, self._port))
                return
        target.bytes_received += len(data)
        socket.receive(data, (source, self._port))

    def buffer(self, data: bytes, address: Address) -> None:
        """Keep a datagram until the frozen process resumes, unless the buffer is full."""
        if len(self._unread) < UNREAD_MAX:
            self._unread.append((data, address))

    def deliver_buffered(self) -> None:
        """Deliver the datagrams that were buffered while the process was frozen."""
        unread, self._unread = self._unread, []
        for data, address in unread:
            self.receive(data, address)

    def close(self) -> None:
        """Unbind the socket so that it stops sending and receiving."""
        if self._host.sockets.get(self._port) is self:
            del self._host.sockets[self._port]
