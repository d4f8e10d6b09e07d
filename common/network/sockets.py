"""Opens the sockets at which a node listens: one for IPv4 and one for IPv6 if its address means both, at one port."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .base import Address

# `::` means every address of this machine, as for most servers. This needs a second socket for IPv4: a single one would
# show IPv4 callers as ::ffff:10.0.0.7, and the event loops cannot send datagrams to such addresses.
_BOTH = ("::", "0.0.0.0")
# The errors for a family that this machine lacks: containers often have no IPv6.
_MISSING = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)
PORTS_TRIED = 5  # a port that is free in one family may be taken in the other

_Found = tuple[socket.AddressFamily, Any]


def host_in(socket_address: Sequence[Any]) -> str:
    """The host in a socket's address, with the interface if the address is valid on only one (fe80::1%2)."""
    host, _, *more = socket_address
    return f"{host}%{more[1]}" if len(more) == 2 and more[1] else str(host)


async def opened(address: Address, kind: socket.SocketKind, backlog: int = 0) -> list[socket.socket]:
    """Sockets at `address`, port 0 for a free one; those for TCP listen. OSError, also for an unknown name."""
    host, port = address
    loop = asyncio.get_running_loop()
    found: dict[_Found, None] = {}
    for one in _BOTH if host == "::" else (host,):
        for family, _, _, _, at in await loop.getaddrinfo(one, port, type=kind, flags=socket.AI_PASSIVE):
            found[family, at] = None
    for _ in range(PORTS_TRIED - 1):
        try:
            return _open_all(list(found), port, kind, backlog)
        except OSError as error:
            if port or error.errno != errno.EADDRINUSE:
                raise
    return _open_all(list(found), port, kind, backlog)


def _open_all(found: Sequence[_Found], port: int, kind: socket.SocketKind, backlog: int) -> list[socket.socket]:
    """A socket for each address that this machine has; OSError if there is none, or a port is taken."""
    listening: list[socket.socket] = []
    try:
        for family, at in found:
            try:
                listening.append(_open(family, (at[0], port, *at[2:]), kind, backlog))
            except OSError as error:
                if error.errno not in _MISSING or ((family, at) == found[-1] and not listening):
                    raise
            else:
                port = listening[0].getsockname()[1]
    except OSError:
        for one in listening:
            one.close()
        raise
    return listening


def _open(family: socket.AddressFamily, at: Any, kind: socket.SocketKind, backlog: int) -> socket.socket:
    one = socket.socket(family, kind)
    try:
        if family == socket.AF_INET6:
            one.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if kind == socket.SOCK_STREAM:
            one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        one.bind(at)
        if kind == socket.SOCK_STREAM:
            one.listen(backlog)  # binding is not enough: two sockets may share a port until one of them listens
        one.setblocking(False)
    except OSError:
        one.close()
        raise
    return one
