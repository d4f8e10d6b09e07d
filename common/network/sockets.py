"""Binds a node's listening sockets. A dual-stack address gets an IPv4 and an IPv6 socket on the same port."""

from __future__ import annotations

import asyncio
import errno
import socket
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from ..discovery.interfaces import parse_network_address

if TYPE_CHECKING:
    from .base import Address

# As in most servers, `::` means all local addresses. IPv4 needs its own socket: a dual-stack socket reports IPv4 peers
# as ::ffff:10.0.0.7, and the event loops cannot send datagrams to such addresses.
_WILDCARD_HOSTS = ("::", "0.0.0.0")
# These errors mean that an address family is unavailable. Containers often have no IPv6.
_FAMILY_UNAVAILABLE = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)
_IP_FREEBIND = 15  # From linux/in.h. It applies to IPv6 sockets too.
BIND_ATTEMPTS = 5  # A port that is free in one family may be in use in the other.

_ResolvedAddress = tuple[socket.AddressFamily, Any]


def sockaddr_host(socket_address: Sequence[Any]) -> str:
    """Return the host of a socket address, including the IPv6 scope ID if it has one (fe80::1%2)."""
    host, _, *ipv6_fields = socket_address
    return f"{host}%{ipv6_fields[1]}" if len(ipv6_fields) == 2 and ipv6_fields[1] else str(host)


async def bind_sockets(address: Address, kind: socket.SocketKind, backlog: int = 0) -> list[socket.socket]:
    """Return a bound socket for each IP address that `address` resolves to. TCP sockets are already listening.

    Port 0 selects a free port. On Linux, a literal address need not exist yet, because a device may start offline.
    Raises `OSError` if name resolution or binding fails.
    """
    host, port = address
    loop = asyncio.get_running_loop()
    resolved: dict[_ResolvedAddress, None] = {}
    for name in _WILDCARD_HOSTS if host == "::" else (host,):
        for family, _, _, _, sockaddr in await loop.getaddrinfo(name, port, type=kind, flags=socket.AI_PASSIVE):
            resolved[family, sockaddr] = None
    may_be_absent = sys.platform == "linux" and parse_network_address(host) is not None
    for _ in range(BIND_ATTEMPTS - 1):
        try:
            return _bind_all(list(resolved), port, kind, backlog, may_be_absent)
        except OSError as error:
            if port or error.errno != errno.EADDRINUSE:
                raise
    return _bind_all(list(resolved), port, kind, backlog, may_be_absent)


def _bind_all(
    resolved: Sequence[_ResolvedAddress], port: int, kind: socket.SocketKind, backlog: int, may_be_absent: bool
) -> list[socket.socket]:
    """Bind a socket to each available address in `resolved`, all on the same port.

    Raises `OSError` if no address is available or the port is in use.
    """
    listening: list[socket.socket] = []
    try:
        for family, sockaddr in resolved:
            try:
                listening.append(_bind(family, (sockaddr[0], port, *sockaddr[2:]), kind, backlog, may_be_absent))
            except OSError as error:
                if error.errno not in _FAMILY_UNAVAILABLE or ((family, sockaddr) == resolved[-1] and not listening):
                    raise
            else:
                port = listening[0].getsockname()[1]
    except OSError:
        for sock in listening:
            sock.close()
        raise
    return listening


def _bind(
    family: socket.AddressFamily, sockaddr: Any, kind: socket.SocketKind, backlog: int, may_be_absent: bool
) -> socket.socket:
    """Return a non-blocking socket bound to `sockaddr`, which is listening if it is a TCP socket."""
    # asyncio sets TCP_NODELAY on an accepted socket only if it names its protocol.
    sock = socket.socket(family, kind, socket.IPPROTO_TCP if kind == socket.SOCK_STREAM else 0)
    try:
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if kind == socket.SOCK_STREAM:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if may_be_absent:
            sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        sock.bind(sockaddr)
        if kind == socket.SOCK_STREAM:
            sock.listen(
                backlog
            )  # This reserves the port. Two sockets can bind the same port until one of them listens.
        sock.setblocking(False)
    except OSError:
        sock.close()
        raise
    return sock
