"""Reports what the system knows about the connection that a request uses."""

from __future__ import annotations

import asyncio
import socket
import struct
import sys
from contextlib import suppress

from ...common.discovery.interfaces import get_local_addresses, parse_network_address
from ...common.network import names

_TCP_INFO = struct.Struct("152xI36xI")  # tcpi_data_segs_in and tcpi_delivered in linux/tcp.h, since Linux 4.18
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # SO_LINGER with a timeout of 0


class WatchedConnection:
    """A connection to `host`, from the moment at which a request takes it."""

    def __init__(self, transport: asyncio.Transport, host: str) -> None:
        self._transport = transport
        self._host = host
        self._delivered = count_delivered(transport)
        self.has_packet_counts = bool(self._delivered)  # The SYN counts, so only a sandbox's kernel reports 0.

    def is_unacknowledged(self) -> bool:
        """Return whether the system reports that no packet of the request has arrived."""
        return self.has_packet_counts and count_delivered(self._transport) == self._delivered

    def has_lost_address(self) -> bool:
        """Return whether this device or the host no longer has the address that the connection uses."""
        own = self._get_address("sockname")
        with suppress(OSError):  # A sandbox may forbid listing the interfaces.
            if own is not None and own not in get_local_addresses("").all:
                return True
        peer = self._get_address("peername")
        addresses = names.resolver.get_last_addresses(self._host)
        return peer is not None and peer not in map(parse_network_address, addresses)

    def reset(self) -> None:
        """Close the connection and discard its unsent data, which the kernel would otherwise keep retransmitting."""
        with suppress(AttributeError, OSError):
            self._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        self._transport.abort()

    def _get_address(self, end: str) -> str | None:
        """Return the IP address of one end, or None for loopback or a Unix socket."""
        address = self._transport.get_extra_info(end)
        return parse_network_address(address[0]) if isinstance(address, tuple) else None


def count_packets(transport: asyncio.BaseTransport) -> int | None:
    """Return how many packets with data have arrived at either end, or None if the system does not tell."""
    counts = _read_counts(transport)
    return None if counts is None else sum(counts)


def count_delivered(transport: asyncio.BaseTransport) -> int | None:
    """Return how many packets the other end has acknowledged, or None if the system does not tell."""
    counts = _read_counts(transport)
    return None if counts is None else counts[1]


def _read_counts(transport: asyncio.BaseTransport) -> tuple[int, ...] | None:
    if sys.platform == "linux":
        with suppress(AttributeError, OSError, struct.error):  # A closed transport has no socket.
            info = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            return _TCP_INFO.unpack(info)
    return None
