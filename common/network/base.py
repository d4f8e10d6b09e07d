"""The network interfaces that real sockets and the simulator implement."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol, TypeVar

if TYPE_CHECKING:
    pass


Address = tuple[str, int]


def shown(address: Address) -> str:
    """HOST:PORT, with an IPv6 address in brackets, as in a url."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


_P = TypeVar("_P", bound=asyncio.BaseProtocol)


class Server(Protocol):
    """A socket that accepts connections."""

    address: Address

    def close(self) -> None:
        """Accept no more connections."""


class Datagrams(Protocol):
    """A socket that sends and receives datagrams."""

    def send(self, data: bytes, address: Address) -> None:
        """Send one if possible; it may be lost."""

    def close(self) -> None:
        """Neither send nor receive any more."""


class Dialer(Protocol):
    """Whatever makes connections."""

    async def connect(self, protocol_factory: Callable[[], _P], address: Address) -> _P:
        """A connection to `address`; OSError or TimeoutError."""


class Network(Dialer, Protocol):
    """TCP, or a simulation of it."""

    async def listen(self, protocol_factory: Callable[[], asyncio.BaseProtocol], address: Address) -> Server:
        """Accept connections at `address`, port 0 for a free one; OSError."""

    async def datagrams(self, receive: Callable[[bytes, Address], None], address: Address) -> Datagrams:
        """Receive datagrams at `address`, and send from there; OSError. Drops and counts those of strangers."""
