"""Multicast socket utilities: a self-test, and binding a socket to one interface."""

from __future__ import annotations

import asyncio
import errno
import secrets
import socket
import struct
import sys
from collections.abc import Sequence

from ...compat import aio
from .interfaces import InterfaceAddress

MDNS_GROUP = ("224.0.0.251", 5353)
ECHO_TIMEOUT_S = 0.5
PORT_TAKEN = "another program holds UDP port 5353 and does not share it"

_IP_MULTICAST_ALL = 49  # From linux/in.h. The socket module does not export it.


def bind_to_interface(interface: str, mdns_socket: socket.socket) -> None:
    """Restrict an mDNS socket to sending and receiving on `interface`.

    zeroconf binds its receiving socket to the wildcard address. Linux delivers to such a socket the packets of every
    group that any process has joined on any interface, and zeroconf responds by unicast. Without this restriction, a
    loopback-only node would send packets on the LAN.
    """
    if sys.platform != "linux":
        return  # Kernels other than Linux deliver only the groups that the socket itself joined.
    try:
        mdns_socket.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
    except PermissionError:  # This requires root before Linux 5.7. The fallback still admits unicast queries.
        mdns_socket.setsockopt(socket.IPPROTO_IP, _IP_MULTICAST_ALL, 0)


async def probe_multicast(local: InterfaceAddress) -> str | None:
    """Send an mDNS query from `local` and return None if it loops back within 0.5 s, or else an error message.

    The query is for a nonexistent name, so it tests only this machine's sockets, routes and firewall. Never raises.
    """
    query = _encode_query([secrets.token_hex(8), "_edgecache-echo", "local"])
    try:
        with _mdns_socket() as receiver, _mdns_socket() as sender:
            bind_to_interface(local.interface, receiver)
            receiver.bind(("", MDNS_GROUP[1]))
            membership = socket.inet_aton(MDNS_GROUP[0]) + socket.inet_aton(local.address)
            receiver.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
            sender.bind((local.address, MDNS_GROUP[1]))
            sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(local.address))
            loop = asyncio.get_running_loop()
            async with aio.timeout(ECHO_TIMEOUT_S):
                sender.sendto(query, MDNS_GROUP)  # Sending a datagram does not block, and uvloop has no sock_sendto().
                while await loop.sock_recv(receiver, 9000) != query:
                    pass
    except TimeoutError:
        return "an mDNS test query was not received"
    except OSError as error:
        return PORT_TAKEN if error.errno == errno.EADDRINUSE else str(error)
    return None


def _mdns_socket() -> socket.socket:
    """Create a non-blocking UDP socket that can share port 5353 with other mDNS software."""
    mdns = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    mdns.setblocking(False)
    mdns.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if hasattr(socket, "SO_REUSEPORT"):
        mdns.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    return mdns


def _encode_query(labels: Sequence[str]) -> bytes:
    """Encode an mDNS query for the PTR records of the name made up of `labels`."""
    name = b"".join(bytes([len(label)]) + label.encode() for label in labels) + b"\0"
    return struct.pack(">6H", 0, 0, 1, 0, 0, 0) + name + struct.pack(">2H", 12, 1)
