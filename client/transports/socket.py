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

from ...common.discovery.interfaces import get_local_addresses
from ...common.network.base import Address
from ...common.network.link import Link, dial
from ...common.network.local import HAS_ABSTRACT_SOCKETS, MEMORY_SUFFIX, ClientDialer, unix_address
from ...protocol import messages
from ...protocol.connection import Connection, HandshakeCompleted, ResponseReceived
from ...protocol.errors import RemoteProtocolError
from ...protocol.frames import allocate_uninitialized
from . import shared_memory
from .buffer_pool import create_scheduler
from .payload_decoder import PayloadDecoder, SocketResponse
from .shared_memory import SharedMemoryTransport
from .urls import parse_membership

if TYPE_CHECKING:
    from ...common.network.cluster_key import ClusterKey
    from ...protocol.features import Features
    from ..models import RequestOptions

# A healthy node serves memory hits immediately. If it hangs, the HTTP transport fails over to another node.
RESPONSE_TIMEOUT_S = 0.5
OPEN_TIMEOUT_S = 2.0
IDLE_TIMEOUT_S = 60.0  # The node may have closed a connection that was idle for longer.
IDLE_CONNECTIONS_MAX = 8  # Each thread with a request in flight needs its own connection.
SUPPORTS_TLS = hasattr(os, "memfd_create")  # TLS certificates must never be written to disk.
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


class Endpoint(NamedTuple):
    """A node's identity and the addresses at which it accepts socket connections from clients."""

    node: NodeIdentity
    addresses: tuple[Address, ...]
    """In order of preference: the node's Unix socket, then its network address."""

    @classmethod
    def from_cluster(cls, url: str, cluster: Any, *, has_key: bool = False) -> Endpoint | None:
        """Return the endpoint of the node at `url` from its /v1/cluster body, or None if it has no usable address.

        `has_key` is whether the client has the cluster key, which a secured node requires on its network address.
        """
        try:
            node = parse_membership(cluster, node_fields=_NODE_FIELDS).node
            http_url, port = URL(url), URL(f"//{node.peer}").port or 0
        except (msgspec.ValidationError, ValueError):
            return None
        addresses = []
        if HAS_ABSTRACT_SOCKETS and _is_local_host(http_url.host or ""):
            addresses.append(unix_address(node.id, node.boot))
        is_authorized = not node.secured or (has_key and SUPPORTS_TLS)
        if is_authorized and http_url.scheme == "http" and http_url.host and port:
            addresses.append((http_url.host, port))
        identity = NodeIdentity(node.id, node.boot, node.name, node.cluster, node.secured)
        return cls(identity, tuple(addresses)) if addresses else None

    def verify_hello(self, hello: messages.Hello) -> None:
        """Raise `RemoteProtocolError` unless `hello` comes from the expected node and that node serves clients."""
        if (hello.id, hello.boot) != (self.node.id, self.node.boot):
            raise RemoteProtocolError("a different node is listening at this address")
        if not hello.abilities & messages.CLIENT_GETS:
            raise RemoteProtocolError("this node does not accept socket requests from clients")


class BlockingConnection:
    """A blocking connection to a node that carries one request at a time."""

    def __init__(
        self,
        endpoint: Endpoint,
        address: Address,
        sockets: ClientDialer,
        receive_into: Callable[[int], memoryview] = allocate_uninitialized,
    ) -> None:
        """Connect to `address` and complete the handshake. `receive_into` allocates buffers for response payloads.

        Raises:
            OSError: If the connection fails or times out.
            RemoteProtocolError: If the handshake fails or a different node responds.
        """
        self._socket = sockets.connect_blocking(address, RESPONSE_TIMEOUT_S)
        try:
            self._connection = Connection(
                _build_hello(endpoint, sockets.id),
                time.monotonic(),
                is_dialer=True,
                receive_into=receive_into,
                zero_copy_kinds=messages.WITH_BLOB,
            )
            self._flush()
            endpoint.verify_hello(self._receive(HandshakeCompleted).hello)
        except BaseException:
            self._socket.close()
            raise
        self.last_used_at = time.monotonic()

    def send(self, request: messages.Message) -> SocketResponse:
        """Send `request` and wait for its response. Close the connection after `OSError` or `RemoteProtocolError`."""
        self._connection.send_request(request, math.inf)
        self._flush()
        event = self._receive(ResponseReceived)
        self.last_used_at = time.monotonic()
        assert event.response is not None  # The request has no deadline, so it cannot expire.
        return event.response, event.blob

    def close(self) -> None:
        self._socket.close()

    def _flush(self) -> None:
        """Write the protocol's pending output to the socket."""
        for buffer in self._connection.data_to_send(_WRITE_BYTES):
            self._socket.sendall(buffer)

    def _receive(self, kind: type[_T]) -> _T:
        """Read from the socket until the protocol emits an event of type `kind`, and return that event."""
        while True:
            count = self._socket.recv_into(self._connection.buffer())
            if not count:
                raise ConnectionResetError("the node has closed the connection")
            for event in self._connection.receive(time.monotonic(), count):
                if isinstance(event, kind):
                    return event


_attached_transports: WeakSet[SocketTransport] = WeakSet()


def _detach_after_fork() -> None:
    """Drop inherited shared memory in a forked child, which attaches by itself and must not retain a dead node's
    memory.
    """
    for transport in tuple(_attached_transports):
        if transport._memory_socket is not None:
            transport._memory_socket.close()  # Calling `remove_reader` would modify the parent's selector.
        transport.memory = transport._memory_socket = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_detach_after_fork)


class SocketTransport:
    """Sends binary messages to one node, from the event loop or from any thread. Call `open` first.

    It also owns the mapping of that node's shared memory.
    """

    def __init__(self, endpoint: Endpoint, keys: Sequence[ClusterKey] = ()) -> None:
        """Create an unopened transport. `keys` authenticate it to a secured node on another machine."""
        self.endpoint = endpoint
        self._sockets = ClientDialer(keys if endpoint.node.secured else ())
        self.is_broken = False
        """Whether a request has failed. The node may have restarted, so the transport must be replaced."""
        self.decoder = PayloadDecoder(endpoint.node.name, create_scheduler())
        """Decodes the responses to lookups."""
        self._address = endpoint.addresses[-1]  # `open` sets this to the address that works.
        self._idle: list[BlockingConnection] = []
        self._link: Link | None = None
        self._connect_lock = asyncio.Lock()
        self.memory: SharedMemoryTransport | None = None
        """The node's shared memory, if it is attached."""
        self._memory_socket: socket.socket | None = None  # The node closes this socket when it exits.

    async def open(self) -> bool:
        """Connect to the node and return whether the handshake succeeded."""
        try:
            async with asyncio.timeout(OPEN_TIMEOUT_S):
                await self._ensure_connected()
        except (OSError, RemoteProtocolError):  # OSError includes TimeoutError.
            return False
        return True

    async def attach(self) -> None:
        """Map the node's shared memory, if the node runs on this machine and allows it."""
        if self._address[0].startswith("\0"):
            attached = await shared_memory.attach_memory(self._address[0] + MEMORY_SUFFIX, self.endpoint.node.name)
            if attached is not None:
                self.memory, self._memory_socket = attached
                _attached_transports.add(self)
                asyncio.get_running_loop().add_reader(self._memory_socket, self._detach)

    @property
    def kind(self) -> str:
        """How memory hits are served: `memory` (shared memory), `socket` (Unix socket) or `network` (TCP)."""
        return "memory" if self.memory is not None else "socket" if self._address[0].startswith("\0") else "network"

    @property
    def generation(self) -> int:
        """The resolver generation. Read it before sending a request so that a stale resolution can be detected."""
        memory = self.memory  # Another thread clears this attribute when the node exits.
        return 0 if memory is None else memory.generation

    def record_encoder(self, options: RequestOptions, features: Features, generation: int) -> None:
        """Record that `options` resolved to the encoder of `features`, which enables shared-memory lookups."""
        if (memory := self.memory) is not None:
            memory.record_encoder(options, features.key.encoder, generation)

    def _detach(self) -> None:
        """Release the shared memory, which this process would otherwise keep allocated after the node exits."""
        if self._memory_socket is not None:
            asyncio.get_running_loop().remove_reader(self._memory_socket)
            self._memory_socket.close()
        self.memory = self._memory_socket = None

    def send_blocking(self, request: messages.Message) -> SocketResponse | None:
        """Send `request` on a pooled connection and block for the response. This method is thread-safe.

        On failure, it returns None and marks the transport as broken.
        """
        if self.is_broken:
            return None
        try:
            connection = self._acquire_connection()
            try:
                response = connection.send(request)
            except BaseException:  # After an interrupt, the next request would receive this response.
                connection.close()
                raise
        except (OSError, RemoteProtocolError):
            self.is_broken = True
            return None
        if len(self._idle) < IDLE_CONNECTIONS_MAX:
            self._idle.append(connection)
        else:
            connection.close()
        return response

    async def send(self, request: messages.Message) -> SocketResponse | None:
        """Send `request` and await the response. On failure, return None and mark the transport as broken."""
        if self.is_broken:
            return None
        event = None
        with contextlib.suppress(OSError, RemoteProtocolError):  # OSError includes TimeoutError.
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                link = await self._ensure_connected()
            event = await link.request(request, RESPONSE_TIMEOUT_S)
        if event is None or event.response is None:
            self.is_broken = True
            return None
        return event.response, event.blob

    def close(self) -> None:
        """Close the async connection and all idle blocking connections, and release the shared memory."""
        self._detach()
        while self._idle:
            self._idle.pop().close()
        if self._link is not None:
            self._link.protocol.close()

    def _acquire_connection(self) -> BlockingConnection:
        """Take a blocking connection from the pool for exclusive use, or open a new one."""
        try:
            connection = self._idle.pop()
        except IndexError:
            pass
        else:
            if time.monotonic() - connection.last_used_at < IDLE_TIMEOUT_S:
                return connection
            connection.close()
        return BlockingConnection(self.endpoint, self._address, self._sockets, self.decoder.allocate)

    async def _ensure_connected(self) -> Link:
        """Return the event loop's connection, reconnecting if it has been lost."""
        async with self._connect_lock:
            if self._link is None or self._link.lost.is_set():
                self._link = await self._connect_any()
        return self._link

    async def _connect_any(self) -> Link:
        """Try the endpoint's addresses in order and return the first connection that succeeds."""
        *others, last = self.endpoint.addresses
        for self._address in others:
            with contextlib.suppress(OSError, RemoteProtocolError):
                return await self._connect(self._address)
        self._address = last
        return await self._connect(last)

    async def _connect(self, address: Address) -> Link:
        """Connect to `address` and verify that the expected node is listening there."""
        link = await dial(self._sockets, _build_hello(self.endpoint, self._sockets.id), address)
        try:
            self.endpoint.verify_hello(link.hello)
        except RemoteProtocolError:
            link.protocol.close()
            raise
        return link


def _is_local_host(host: str) -> bool:
    return host in ("127.0.0.1", "localhost", "::1") or host in get_local_addresses("").all


def _build_hello(endpoint: Endpoint, client_id: str) -> messages.Hello:
    """Build a client's handshake message. It advertises no port, so nodes do not mistake the client for a member."""
    return messages.Hello(
        protocol=messages.PROTOCOL_VERSION,
        cluster=endpoint.node.cluster,
        id=client_id,
        boot=secrets.token_hex(8),
        name="a program",
        peer_host="",
        peer_port=0,
        http_host="",
        http_port=0,
        capacity_bytes=0,
        abilities=messages.PAYLOAD_2 | messages.CLIENT_GETS,
    )


async def detect_transport(url: str, cluster: Any) -> str:
    """Connect to the node at `url` and return its `SocketTransport.kind`, or "" if only HTTP works.

    `cluster` is the node's /v1/cluster body.
    """
    if (endpoint := Endpoint.from_cluster(url, cluster)) is None:
        return ""
    transport = SocketTransport(endpoint)
    try:
        if not await transport.open():
            return ""
        await transport.attach()
        return transport.kind
    finally:
        transport.close()
