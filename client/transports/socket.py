"""The socket transport, which queries one node's memory over the peer protocol at a tenth of the cost of HTTP.

The pipeline falls back to HTTP after a miss or a failure, so this transport may fail at any time.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from weakref import WeakSet

import msgspec
from yarl import URL

from ...common.discovery.interfaces import own_addresses
from ...common.network.base import Address
from ...common.network.link import Link, dial
from ...common.network.local import CAN_BE, MEMORY, Sockets, address_of
from ...protocol import messages
from ...protocol.connection import Answered, Connection, Opened
from ...protocol.errors import RemoteProtocolError
from ...protocol.frames import uninitialized
from . import shared_memory as shared
from .buffer_pool import on_this_loop
from .payload_decoder import Looked, SocketResponse
from .shared_memory import SharedMemory
from .urls import parse_membership

if TYPE_CHECKING:
    from ...common.network.cluster_key import ClusterKey
    from ...protocol.features import Features
    from ..answers import Wanted

# A healthy node serves memory hits immediately. If it hangs, the HTTP transport fails over to another node.
SILENT_S = 0.5
OPEN_S = 2.0
IDLE_S = 60.0  # The node may have closed a connection that was idle for longer.
IDLE_MAX = 8  # Each thread with a request in flight needs its own connection.
CAN_HAVE_KEY = hasattr(os, "memfd_create")  # TLS certificates must never be written to disk.
_WRITE_BYTES = 512 * 1024
_T = TypeVar("_T")

_NODE_FIELDS = ("id", "boot", "name", "peer", "cluster", "secured")


class NodeIdentity(NamedTuple):
    """The part of a node's description that stays constant until the node restarts."""

    id: str
    boot: str
    name: str
    cluster: str
    secured: bool


class Way(NamedTuple):
    """A node's identity and the addresses at which it accepts socket connections from clients."""

    node: NodeIdentity
    addresses: tuple[Address, ...]
    """In order of preference: the node's Unix socket, then its network address."""

    @classmethod
    def to(cls, url: str, cluster: Any, *, has_key: bool = False) -> Way | None:
        """Return the endpoint of the node at `url` from its /v1/cluster body, or None if it has no usable address.

        `has_key` is whether the client has the cluster key, which a secured node requires on its network address.
        """
        try:
            node = parse_membership(cluster, node_fields=_NODE_FIELDS).node
            http_url, port = URL(url), URL(f"//{node.peer}").port or 0
        except (msgspec.ValidationError, ValueError):
            return None
        addresses = []
        if CAN_BE and _is_this_device(http_url.host or ""):
            addresses.append(address_of(node.id, node.boot))
        is_authorized = not node.secured or (has_key and CAN_HAVE_KEY)
        if is_authorized and http_url.scheme == "http" and http_url.host and port:
            addresses.append((http_url.host, port))
        identity = NodeIdentity(node.id, node.boot, node.name, node.cluster, node.secured)
        return cls(identity, tuple(addresses)) if addresses else None

    def check(self, hello: messages.Hello) -> None:
        """Raise `RemoteProtocolError` unless `hello` comes from the expected node and that node serves clients."""
        if (hello.id, hello.boot) != (self.node.id, self.node.boot):
            raise RemoteProtocolError("a different node is listening at this address")
        if not hello.abilities & messages.LOOKS:
            raise RemoteProtocolError("this node does not accept socket requests from clients")


class Wire:
    """A blocking connection to a node that carries one request at a time."""

    def __init__(
        self, way: Way, address: Address, sockets: Sockets, receive_into: Callable[[int], memoryview] = uninitialized
    ) -> None:
        """Connect to `address` and complete the handshake. `receive_into` allocates buffers for response payloads.

        Raises:
            OSError: If the connection fails or times out.
            RemoteProtocolError: If the handshake fails or a different node responds.
        """
        self._socket = sockets.connected(address, SILENT_S)
        try:
            self._connection = Connection(
                _hello(way, sockets.id),
                time.monotonic(),
                is_dialer=True,
                receive_into=receive_into,
                received_there=messages.WITH_BLOB,
            )
            self._send()
            way.check(self._receive(Opened).hello)
        except BaseException:
            self._socket.close()
            raise
        self.used_at = time.monotonic()

    def ask(self, request: messages.Message) -> SocketResponse:
        """Send `request` and wait for its response. Close the connection after `OSError` or `RemoteProtocolError`."""
        self._connection.ask(request, math.inf)
        self._send()
        event = self._receive(Answered)
        self.used_at = time.monotonic()
        assert event.answer is not None  # The request has no deadline, so it cannot expire.
        return event.answer, event.blob

    def close(self) -> None:
        self._socket.close()

    def _send(self) -> None:
        """Write the protocol's pending output to the socket."""
        for buffer in self._connection.take(_WRITE_BYTES):
            self._socket.sendall(buffer)

    def _receive(self, kind: type[_T]) -> _T:
        """Read from the socket until the protocol emits an event of type `kind`, and return that event."""
        while True:
            count = self._socket.recv_into(self._connection.buffer())
            if not count:
                raise ConnectionResetError("the node has closed the connection")
            for event in self._connection.received(time.monotonic(), count):
                if isinstance(event, kind):
                    return event


_readers: WeakSet[Direct] = WeakSet()


def _leave_memory_of_parent() -> None:
    """Drop inherited shared memory in a forked child, which attaches by itself and must not retain a dead node's
    memory.
    """
    for transport in tuple(_readers):
        if transport._memory_until is not None:
            transport._memory_until.close()  # Calling `remove_reader` would modify the parent's selector.
        transport.memory = transport._memory_until = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leave_memory_of_parent)


class Direct:
    """Sends binary messages to one node, from the event loop or from any thread. Call `open` first.

    It also owns the mapping of that node's shared memory.
    """

    def __init__(self, way: Way, keys: Sequence[ClusterKey] = ()) -> None:
        """Create an unopened transport. `keys` authenticate it to a secured node on another machine."""
        self.way = way
        self._sockets = Sockets(keys if way.node.secured else ())
        self.is_lost = False
        """Whether a request has failed. The node may have restarted, so the transport must be replaced."""
        self.looked = Looked(way.node.name, on_this_loop())
        """Decodes the responses to lookups."""
        self._address = way.addresses[-1]  # `open` sets this to the address that works.
        self._idle: list[Wire] = []
        self._link: Link | None = None
        self._dialling = asyncio.Lock()
        self.memory: SharedMemory | None = None
        """The node's shared memory, if it is attached."""
        self._memory_until: socket.socket | None = None  # The node closes this socket when it exits.

    async def open(self) -> bool:
        """Connect to the node and return whether the handshake succeeded."""
        try:
            async with asyncio.timeout(OPEN_S):
                await self._linked()
        except (OSError, RemoteProtocolError):  # OSError includes TimeoutError.
            return False
        return True

    async def attach(self) -> None:
        """Map the node's shared memory, if the node runs on this machine and allows it."""
        if self._address[0].startswith("\0"):
            attached = await shared.attached(self._address[0] + MEMORY, self.way.node.name)
            if attached is not None:
                self.memory, self._memory_until = attached
                _readers.add(self)
                asyncio.get_running_loop().add_reader(self._memory_until, self._leave_memory)

    @property
    def kind(self) -> str:
        """How memory hits are served: `memory` (shared memory), `socket` (Unix socket) or `network` (TCP)."""
        return "memory" if self.memory is not None else "socket" if self._address[0].startswith("\0") else "network"

    @property
    def meaning(self) -> int:
        """The resolver generation. Read it before sending a request so that a stale resolution can be detected."""
        memory = self.memory  # Another thread clears this attribute when the node exits.
        return 0 if memory is None else memory.meaning

    def learn(self, ask: Wanted, features: Features, meaning: int) -> None:
        """Record that `options` resolved to the encoder of `features`, which enables shared-memory lookups."""
        if (memory := self.memory) is not None:
            memory.learn(ask, features.key.encoder, meaning)

    def _leave_memory(self) -> None:
        """Release the shared memory, which this process would otherwise keep allocated after the node exits."""
        if self._memory_until is not None:
            asyncio.get_running_loop().remove_reader(self._memory_until)
            self._memory_until.close()
        self.memory = self._memory_until = None

    def look(self, request: messages.Message) -> SocketResponse | None:
        """Send `request` on a pooled connection and block for the response. This method is thread-safe.

        On failure, it returns None and marks the transport as broken.
        """
        if self.is_lost:
            return None
        try:
            connection = self._wire()
            try:
                response = connection.ask(request)
            except BaseException:  # After an interrupt, the next request would receive this response.
                connection.close()
                raise
        except (OSError, RemoteProtocolError):
            self.is_lost = True
            return None
        if len(self._idle) < IDLE_MAX:
            self._idle.append(connection)
        else:
            connection.close()
        return response

    async def look_soon(self, request: messages.Message) -> SocketResponse | None:
        """Send `request` and await the response. On failure, return None and mark the transport as broken."""
        if self.is_lost:
            return None
        event = None
        with contextlib.suppress(OSError, RemoteProtocolError):  # OSError includes TimeoutError.
            async with asyncio.timeout(SILENT_S):
                link = await self._linked()
            event = await link.ask(request, SILENT_S)
        if event is None or event.answer is None:
            self.is_lost = True
            return None
        return event.answer, event.blob

    def close(self) -> None:
        """Close the async connection and all idle blocking connections, and release the shared memory."""
        self._leave_memory()
        while self._idle:
            self._idle.pop().close()
        if self._link is not None:
            self._link.protocol.close()

    def _wire(self) -> Wire:
        """Take a blocking connection from the pool for exclusive use, or open a new one."""
        try:
            connection = self._idle.pop()
        except IndexError:
            pass
        else:
            if time.monotonic() - connection.used_at < IDLE_S:
                return connection
            connection.close()
        return Wire(self.way, self._address, self._sockets, self.looked.memory)

    async def _linked(self) -> Link:
        """Return the event loop's connection, reconnecting if it has been lost."""
        async with self._dialling:
            if self._link is None or self._link.lost.is_set():
                self._link = await self._first_link()
        return self._link

    async def _first_link(self) -> Link:
        """Try the endpoint's addresses in order and return the first connection that succeeds."""
        *others, last = self.way.addresses
        for self._address in others:
            with contextlib.suppress(OSError, RemoteProtocolError):
                return await self._link_to(self._address)
        self._address = last
        return await self._link_to(last)

    async def _link_to(self, address: Address) -> Link:
        """Connect to `address` and verify that the expected node is listening there."""
        link = await dial(self._sockets, _hello(self.way, self._sockets.id), address)
        try:
            self.way.check(link.hello)
        except RemoteProtocolError:
            link.protocol.close()
            raise
        return link


def _is_this_device(host: str) -> bool:
    return host in ("127.0.0.1", "localhost", "::1") or host in own_addresses("").all


def _hello(way: Way, program: str) -> messages.Hello:
    """Build a client's handshake message. It advertises no port, so nodes do not mistake the client for a member."""
    return messages.Hello(
        protocol=messages.PROTOCOL_VERSION,
        cluster=way.node.cluster,
        id=program,
        boot=secrets.token_hex(8),
        name="a program",
        peer_host="",
        peer_port=0,
        http_host="",
        http_port=0,
        capacity_bytes=0,
        abilities=messages.PAYLOAD_2 | messages.LOOKS,
    )


async def kind_of(url: str, cluster: Any) -> str:
    """Connect to the node at `url` and return its `SocketTransport.kind`, or "" if only HTTP works.

    `cluster` is the node's /v1/cluster body.
    """
    if (endpoint := Way.to(url, cluster)) is None:
        return ""
    transport = Direct(endpoint)
    try:
        if not await transport.open():
            return ""
        await transport.attach()
        return transport.kind
    finally:
        transport.close()
