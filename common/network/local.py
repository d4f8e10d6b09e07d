"""The socket through which programs on a device reach its node. It is an abstract one of Linux, and leaves no file.

Its name contains the node's boot id, which no other program knows before the node has taken the name. So no other
program can pretend to be the node.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from ..stats import Stats
from .tcp import TcpNetwork, dialled

if TYPE_CHECKING:
    from .base import Address
    from .cluster_key import ClusterKey
    from .tls import TlsNetwork

_P = TypeVar("_P", bound=asyncio.BaseProtocol)

CAN_BE = sys.platform == "linux"
BACKLOG = 512  # a data loader starts many programs at a time
MEMORY = "/memory"
"""Added to a node's boot id in the address where it hands out its memory (`serving/sharing.py`)."""

_CREDENTIALS = struct.Struct("iII")  # struct ucred of unix(7): process, user, group
_SO_PEERGROUPS = 59
_GROUPS_BYTES_MAX = 1024  # the most that Python asks for: 256 groups


def address_of(node: str, boot: str) -> Address:
    """The address at which programs on its device reach the node with that id and boot."""
    return f"\0edgecache/{node}/{boot}", 0


def user_of(program: socket.socket) -> tuple[int, set[int]]:
    """The user and the groups of the process that made this connection; OSError."""
    given = program.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, user, group = _CREDENTIALS.unpack(given)
    try:
        others = program.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, _GROUPS_BYTES_MAX)
    except OSError:  # a kernel before 4.13, or more groups
        others = b""
    return user, {group, *memoryview(others).cast("I")}


def listening(node: str, boot: str) -> socket.socket:
    """A socket that listens at that address; OSError."""
    made = socket.socket(socket.AF_UNIX)
    try:
        made.bind(address_of(node, boot)[0])
        made.listen(BACKLOG)
        made.setblocking(False)
    except OSError:
        made.close()
        raise
    return made


class Sockets:
    """A program's connections to nodes on this device and elsewhere (`Dialer`).

    With `keys`, to nodes that have one of them: elsewhere over TLS.
    """

    def __init__(self, keys: Sequence[ClusterKey] = ()) -> None:
        self.id = secrets.token_hex(16)
        """The program's name, for its Hello: its certificates have it."""
        self._keys = keys
        self._secured: TlsNetwork | None = None

    async def connect(self, protocol_factory: Callable[[], _P], address: Address) -> _P:
        """A connection to `address`; OSError."""
        if not address[0].startswith("\0"):
            network = await asyncio.to_thread(self._over_tls) if self._keys else TcpNetwork()
            return await network.connect(protocol_factory, address)
        made = socket.socket(socket.AF_UNIX)
        try:
            made.setblocking(False)
            made.connect(address[0])  # never waits: the node's backlog accepts it, or the kernel refuses it
            _, protocol = await asyncio.get_running_loop().create_unix_connection(protocol_factory, sock=made)
        except OSError:
            made.close()
            raise
        return protocol

    def connected(self, address: Address, timeout_s: float) -> socket.socket:
        """A blocking socket to a node, on this device or elsewhere; OSError."""
        if not address[0].startswith("\0"):
            if self._keys:
                return self._over_tls().connected(address, timeout_s)
            return _timed(dialled(address, timeout_s), timeout_s)
        made = socket.socket(socket.AF_UNIX)
        try:
            made.settimeout(timeout_s)
            made.connect(address[0])
        except OSError:
            made.close()
            raise
        return _timed(made, timeout_s)

    def _over_tls(self) -> TlsNetwork:
        if self._secured is None:
            from .certificates import contexts  # loads a library for 0.1 s, which few programs need
            from .tls import TlsNetwork

            self._secured = TlsNetwork(contexts(self._keys, self.id), (), Stats())
        return self._secured


def _timed(made: socket.socket, timeout_s: float) -> socket.socket:
    """`made`, whose timeout the kernel keeps if it can: Python's own costs another system call at each use."""
    if sys.platform == "linux":
        given = struct.pack("ll", int(timeout_s), int(timeout_s % 1 * 1_000_000))  # struct timeval
        with contextlib.suppress(OSError):  # where C libraries disagree on its size
            made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, given)
            made.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, given)
            made.settimeout(None)
    return made
