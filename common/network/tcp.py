"""The real network without a cluster key: TCP and UDP (`Network`)."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Sequence
from functools import lru_cache
from ipaddress import ip_address
from typing import TypeVar

from .base import Address
from .sockets import host_in, opened

_P = TypeVar("_P", bound=asyncio.BaseProtocol)

# A large backlog only hides that descriptors ran out, and then asyncio logs thousands of tracebacks a second.
BACKLOG = 64


def dialled(address: Address, timeout_s: float) -> socket.socket:
    """A blocking socket to `address`; OSError."""
    made = socket.create_connection(address, timeout_s)
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return made


class TcpNetwork:
    """TCP connections and UDP sockets of the running loop."""

    async def connect(self, protocol_factory: Callable[[], _P], address: Address) -> _P:
        """A connection to `address`; OSError."""
        _, protocol = await asyncio.get_running_loop().create_connection(protocol_factory, *address)
        return protocol

    async def listen(self, protocol_factory: Callable[[], asyncio.BaseProtocol], address: Address) -> _Listener:
        """Accept connections at `address`, port 0 for a free one; OSError."""
        loop = asyncio.get_running_loop()
        listening = await opened(address, socket.SOCK_STREAM, BACKLOG)
        return _Listener([await loop.create_server(protocol_factory, sock=one, backlog=BACKLOG) for one in listening])

    async def datagrams(self, receive: Callable[[bytes, Address], None], address: Address) -> UdpSockets:
        """See `Network.datagrams`; without a cluster key it receives from everybody."""
        return await UdpSockets.opened(receive, address)


class _Listener:
    def __init__(self, servers: Sequence[asyncio.Server]) -> None:
        self._servers = servers
        self.address: Address = servers[0].sockets[0].getsockname()[:2]

    def close(self) -> None:
        for server in self._servers:
            server.close()


class UdpSockets:
    """Sends and receives datagrams (`Datagrams`), with a socket for each family of addresses."""

    def __init__(self, transports: dict[int, asyncio.DatagramTransport]) -> None:
        """`transports`: by the version of IP."""
        self._transports = transports

    @classmethod
    async def opened(cls, receive: Callable[[bytes, Address], None], address: Address) -> UdpSockets:
        """Sockets at `address`; OSError."""
        loop = asyncio.get_running_loop()
        transports = {}
        for one in await opened(address, socket.SOCK_DGRAM):
            version = 6 if one.family == socket.AF_INET6 else 4
            transports[version], _ = await loop.create_datagram_endpoint(lambda: _Receiver(receive), sock=one)
        return cls(transports)

    def send(self, data: bytes, address: Address) -> None:
        """Send one. It is lost if `address` is unreachable, or a name, since that would take time to look up."""
        transport = self._transports.get(_ip_version(address[0]))
        if transport is not None and not transport.is_closing():
            # uvloop raises ValueError for an address that it cannot use, where asyncio calls `error_received`.
            with contextlib.suppress(OSError, ValueError):
                transport.sendto(data, address)

    def close(self) -> None:
        """Neither send nor receive any more."""
        for transport in self._transports.values():
            transport.close()


class _Receiver(asyncio.DatagramProtocol):
    def __init__(self, receive: Callable[[bytes, Address], None]) -> None:
        self._receive = receive

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self._receive(data, (host_in(addr), addr[1]))

    def error_received(self, exc: Exception) -> None:
        """Ignore it (nobody there, no route, a full queue): datagrams may be lost."""


@lru_cache(1024)
def _ip_version(host: str) -> int:
    """4 or 6; 0 for a name."""
    try:
        return ip_address(host).version
    except ValueError:
        return 0
