"""Asks one node's memory in the peers' protocol, which costs a tenth of a request over HTTP.

A question takes this way first, once it is open. One that finds nothing here, or no answer, goes over HTTP
(`nodes.py`), so this way may fail at any time.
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

# A node answers from memory at once, or it hangs; then the way over HTTP finds another one.
SILENT_S = 0.5
OPEN_S = 2.0
IDLE_S = 60.0  # a connection that was silent for longer may have been closed
IDLE_MAX = 8  # connections that wait for their next question: one for each thread that asks at a time
CAN_HAVE_KEY = hasattr(os, "memfd_create")  # for certificates, which no disk must see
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
    """Where a node answers programs."""

    node: NodeIdentity
    addresses: tuple[Address, ...]
    """To try in this order: its socket on this device, its address in the network."""

    @classmethod
    def to(cls, url: str, cluster: Any, *, has_key: bool = False) -> Way | None:
        """The way to the node at `url`, which answered GET /v1/cluster with `cluster`; None if there is none.

        `has_key`: the program has the file of the cluster key.
        """
        try:
            node = parse_membership(cluster, node_fields=_NODE_FIELDS).node
            here, port = URL(url), URL(f"//{node.peer}").port or 0
        except (msgspec.ValidationError, ValueError):
            return None
        addresses = []
        if CAN_BE and _is_this_device(here.host or ""):
            addresses.append(address_of(node.id, node.boot))
        is_let_in = not node.secured or (has_key and CAN_HAVE_KEY)
        if is_let_in and here.scheme == "http" and here.host and port:
            addresses.append((here.host, port))
        identity = NodeIdentity(node.id, node.boot, node.name, node.cluster, node.secured)
        return cls(identity, tuple(addresses)) if addresses else None

    def check(self, hello: messages.Hello) -> None:
        """RemoteProtocolError when it is not this node that says `hello`, or it answers no programs."""
        if (hello.id, hello.boot) != (self.node.id, self.node.boot):
            raise RemoteProtocolError("another node answers there")
        if not hello.abilities & messages.LOOKS:
            raise RemoteProtocolError("this node answers no programs")


class Wire:
    """One blocking connection, for one question at a time."""

    def __init__(
        self, way: Way, address: Address, sockets: Sockets, receive_into: Callable[[int], memoryview] = uninitialized
    ) -> None:
        """`receive_into` gives the memory for an answer's payloads.

        OSError or RemoteProtocolError when the node does not answer there.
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
        """The answer; after an OSError or RemoteProtocolError, close this connection."""
        self._connection.ask(request, math.inf)
        self._send()
        answered = self._receive(Answered)
        self.used_at = time.monotonic()
        assert answered.answer is not None  # there is no deadline
        return answered.answer, answered.blob

    def close(self) -> None:
        """End it."""
        self._socket.close()

    def _send(self) -> None:
        for buffer in self._connection.take(_WRITE_BYTES):
            self._socket.sendall(buffer)

    def _receive(self, kind: type[_T]) -> _T:
        while True:
            count = self._socket.recv_into(self._connection.buffer())
            if not count:
                raise ConnectionResetError("the node has closed the connection")
            for event in self._connection.received(time.monotonic(), count):
                if isinstance(event, kind):
                    return event


_readers: WeakSet[Direct] = WeakSet()


def _leave_memory_of_parent() -> None:
    """A forked process reads by connections of its own, and must not keep the memory of a node that has ended."""
    for direct in tuple(_readers):
        if direct._memory_until is not None:
            direct._memory_until.close()  # and not `remove_reader`, which would be the parent's
        direct.memory = direct._memory_until = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leave_memory_of_parent)


class Direct:
    """The way to one node, for the running event loop and any number of threads of a process. Open it first."""

    def __init__(self, way: Way, keys: Sequence[ClusterKey] = ()) -> None:
        """`keys`: of the program's cluster, for a node on another machine that has one."""
        self.way = way
        self._sockets = Sockets(keys if way.node.secured else ())
        self.is_lost = False
        """Whether the node did not answer: it may have begun another life, and this way is of no more use."""
        self.looked = Looked(way.node.name, on_this_loop())
        """Reads what `look` and `look_soon` return."""
        self._address = way.addresses[-1]  # the one that answers
        self._idle: list[Wire] = []
        self._link: Link | None = None
        self._dialling = asyncio.Lock()
        self.memory: SharedMemory | None = None
        """The node's memory, if it lets this program read there."""
        self._memory_until: socket.socket | None = None  # the node ends it when it ends

    async def open(self) -> bool:
        """Whether the node answers programs there."""
        try:
            async with asyncio.timeout(OPEN_S):
                await self._linked()
        except (OSError, RemoteProtocolError):  # a TimeoutError too
            return False
        return True

    async def attach(self) -> None:
        """Read the node's memory from now on, if it runs on this device and allows it."""
        if self._address[0].startswith("\0"):
            attached = await shared.attached(self._address[0] + MEMORY, self.way.node.name)
            if attached is not None:
                self.memory, self._memory_until = attached
                _readers.add(self)
                asyncio.get_running_loop().add_reader(self._memory_until, self._leave_memory)

    @property
    def kind(self) -> str:
        """How a program gets what the node has in memory: it reads the `memory`, or asks by `socket` or `network`."""
        return "memory" if self.memory is not None else "socket" if self._address[0].startswith("\0") else "network"

    @property
    def meaning(self) -> int:
        """What `learn` wants: take it before the question."""
        memory = self.memory  # another thread lets go of it when the node ends
        return 0 if memory is None else memory.meaning

    def learn(self, ask: Wanted, features: Features, meaning: int) -> None:
        """The node has answered `ask` with what was `found`, so its memory can answer the next one."""
        if (memory := self.memory) is not None:
            memory.learn(ask, features.key.encoder, meaning)

    def _leave_memory(self) -> None:
        """Let go of the node's memory: else it would stay with this program when the node has ended."""
        if self._memory_until is not None:
            asyncio.get_running_loop().remove_reader(self._memory_until)
            self._memory_until.close()
        self.memory = self._memory_until = None

    def look(self, request: messages.Message) -> SocketResponse | None:
        """The node's answer; None when this way is lost. Blocks, on any thread."""
        if self.is_lost:
            return None
        try:
            wire = self._wire()
            try:
                found = wire.ask(request)
            except BaseException:  # an interrupt too: its answer would be taken for the next one's
                wire.close()
                raise
        except (OSError, RemoteProtocolError):
            self.is_lost = True
            return None
        if len(self._idle) < IDLE_MAX:
            self._idle.append(wire)
        else:
            wire.close()
        return found

    async def look_soon(self, request: messages.Message) -> SocketResponse | None:
        """As `look`, on the event loop."""
        if self.is_lost:
            return None
        answered = None
        with contextlib.suppress(OSError, RemoteProtocolError):  # a TimeoutError too
            async with asyncio.timeout(SILENT_S):
                link = await self._linked()
            answered = await link.ask(request, SILENT_S)
        if answered is None or answered.answer is None:
            self.is_lost = True
            return None
        return answered.answer, answered.blob

    def close(self) -> None:
        """Close the connections that wait for a question, and let go of the node's memory."""
        self._leave_memory()
        while self._idle:
            self._idle.pop().close()
        if self._link is not None:
            self._link.protocol.close()

    def _wire(self) -> Wire:
        """A connection that no other thread uses."""
        try:
            wire = self._idle.pop()
        except IndexError:
            pass
        else:
            if time.monotonic() - wire.used_at < IDLE_S:
                return wire
            wire.close()
        return Wire(self.way, self._address, self._sockets, self.looked.memory)

    async def _linked(self) -> Link:
        """The connection of the event loop, dialled anew if it is lost."""
        async with self._dialling:
            if self._link is None or self._link.lost.is_set():
                self._link = await self._first_link()
        return self._link

    async def _first_link(self) -> Link:
        *others, last = self.way.addresses
        for self._address in others:
            with contextlib.suppress(OSError, RemoteProtocolError):
                return await self._link_to(self._address)
        self._address = last
        return await self._link_to(last)

    async def _link_to(self, address: Address) -> Link:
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
    """A program's: without a port, so that no node takes it for a member."""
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
    """`Direct.kind` for the node at `url`, which answered GET /v1/cluster with `cluster`; "" if only over HTTP."""
    if (way := Way.to(url, cluster)) is None:
        return ""
    direct = Direct(way)
    try:
        if not await direct.open():
            return ""
        await direct.attach()
        return direct.kind
    finally:
        direct.close()
