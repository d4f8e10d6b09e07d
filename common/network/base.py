"""The network interfaces that real sockets and the simulator implement."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

Address = tuple[str, int]


def format_address(address: Address) -> str:
    """Format `address` as HOST:PORT, with an IPv6 host in brackets as in a URL."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


_P = TypeVar("_P", bound=asyncio.BaseProtocol)


class KeyMismatch(ConnectionRefusedError):
    """The peer does not have this node's cluster key."""


class Server(Protocol):
    """A socket that accepts connections."""

    address: Address

    def close(self) -> None:
        """Stop accepting connections."""


class DatagramSocket(Protocol):
    """A socket that sends and receives datagrams."""

    def send(self, data: bytes, address: Address) -> None:
        """Send a datagram on a best-effort basis."""

    def close(self) -> None:
        """Stop sending and receiving."""


class Dialer(Protocol):
    """Opens outbound connections."""

    async def resolve(self, host: str) -> Sequence[str]:
        """Return the addresses of `host` that `connect` accepts. Raises `NameNotResolved` on failure."""

    async def connect(self, protocol_factory: Callable[[], _P], address: Address) -> _P:
        """Connect to `address` and return the protocol instance. Raises `OSError` or `TimeoutError` on failure."""


class Network(Dialer, Protocol):
    """A real or simulated network with TCP connections and UDP datagrams."""

    async def listen(self, protocol_factory: Callable[[], asyncio.BaseProtocol], address: Address) -> Server:
        """Listen on `address`. Port 0 selects a free port. Raises `OSError` if binding fails."""

    async def bind_datagrams(self, receive: Callable[[bytes, Address], None], address: Address) -> DatagramSocket:
        """Bind a datagram socket to `address` and pass each incoming datagram to `receive`.

        Datagrams that fail authentication are counted and dropped. Raises `OSError` if binding fails.
        """
