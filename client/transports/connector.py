"""Opens HTTP connections, and checks who is at the other end of those on this machine."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, cast
from weakref import WeakSet

import aiohttp

from ...common.discovery.interfaces import is_loopback
from ...common.network import local, socket_owners
from ...common.network.base import format_address
from ...common.user_namespaces import USERS
from ...common.users import name_neighbor
from .. import environment
from .http_resolver import HttpResolver
from .receipts import current_transfer
from .watched_connection import WatchedConnection

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable

    from aiohttp.client_proto import ResponseHandler
    from aiohttp.connector import Connection
    from aiohttp.tracing import Trace

    from ...common.network.base import Address


class UntrustedServer(aiohttp.ClientConnectionError):
    """A request was not sent, because the server could not be verified. The message includes the remedy."""


class NodeConnector(aiohttp.TCPConnector):
    """Sends no secret and no unasked request to another login user, and uses a local node's Unix socket if it can.

    Each connection is checked once it is open, because anyone can take a port while its node restarts.
    """

    def __init__(
        self,
        *,
        has_credentials: bool,
        has_chosen_node: bool,
        on_handshake: Callable[[float], None],
        has_pool: bool = True,
    ) -> None:
        """Without credentials, a caller that `has_chosen_node` may connect to any user's node.

        `on_handshake` receives the seconds that TLS has added to a connection.
        """
        # Waiting for a pool slot would look like a slow node.
        super().__init__(limit=0, resolver=HttpResolver(), use_dns_cache=False, force_close=not has_pool)
        self._has_credentials = has_credentials
        self._has_chosen_node = has_chosen_node
        self._on_handshake = on_handshake
        self._reusable: WeakSet[ResponseHandler] = WeakSet()

    def retire_connections(self) -> None:
        """Give no later request a connection that is open now. Requests in flight continue."""
        self._reusable.clear()

    async def connect(
        self, req: aiohttp.ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout
    ) -> Connection:
        """Return a connection that has not been retired, and pass it to `current_transfer`."""
        now = asyncio.get_running_loop().time
        transfer = current_transfer.get()
        if transfer is not None:
            transfer.record_attempt(None, now())
        connection = await super().connect(req, traces, timeout)
        while connection.protocol not in self._reusable:
            if connection.transport is not None:
                connection.transport.abort()  # Closing TLS would wait for the other end.
            connection.close()
            connection = await super().connect(req, traces, timeout)
        if transfer is not None and connection.transport is not None:
            transfer.record_attempt(WatchedConnection(connection.transport, req.url.raw_host or ""), now())
        return connection

    async def _create_connection(
        self, req: aiohttp.ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout
    ) -> ResponseHandler:
        protocol = await self._open_checked(req, traces, timeout)
        self._reusable.add(protocol)
        return protocol

    async def _open_checked(
        self, req: aiohttp.ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout
    ) -> ResponseHandler:
        now = asyncio.get_running_loop().time
        started_at = now()
        tcp = await super()._create_connection(req, traces, timeout)
        if req.is_ssl():
            self._on_handshake((now() - started_at) / 2)  # TCP and TLS 1.3 take one round trip each.
            return tcp
        with ExitStack() as unused:
            unused.callback(tcp.close)
            connection = _get_socket(tcp)
            address: Address = connection.getpeername()[:2]
            if is_loopback(address[0]) and (unix := await self._check_local(connection, address)) is not None:
                return unix
            unused.pop_all()
        return tcp

    async def _check_local(self, connection: socket.socket, address: Address) -> ResponseHandler | None:
        """Raise `UntrustedServer` unless `connection` may be used, and return the Unix socket if that replaces it."""
        if not local.HAS_ABSTRACT_SOCKETS:  # Only Linux identifies users.
            return None
        server = socket_owners.find_server(connection)
        self._check_user(server, address)
        unix = await self._connect_unix(address, server)
        # A node without that socket serves everyone, so it would also accept a request that a sandbox sends by mistake.
        if unix is None and not self._has_chosen_node and (server is None or USERS.is_anonymous(server)):
            raise UntrustedServer(_explain_avoidance("this program cannot tell whose it is", address))
        if unix is not None and self._has_credentials:
            unix.close()
            return None
        return unix

    async def _connect_unix(self, address: Address, server: int | None) -> ResponseHandler | None:
        """Connect to the Unix socket on which the node at `address` serves its admitted users without a token.

        Returns None if there is none, as for a proxy. Anyone can bind its name, so it must belong to the same user as
        the port. That user is `server`, unless the system cannot tell.
        """
        for name in local.list_http_socket_names(address):
            with suppress(OSError), ExitStack() as unused:
                unix = await local.connect_unix(self._factory, name)
                unused.callback(unix.close)
                listener, _ = local.peer_credentials(_get_socket(unix))
                if server in (None, listener):
                    self._check_user(listener, address)
                    unused.pop_all()
                    return unix
        return None

    def _check_user(self, server: int | None, address: Address) -> None:
        """Raise `UntrustedServer` if the user `server` must not receive this client's requests."""
        neighbor = name_neighbor(server)
        if neighbor and self._has_credentials:
            raise UntrustedServer(
                f"it belongs to user {neighbor} and was not verified by TLS, so nothing was sent; use a node with "
                "this cluster key, and print an earlier token again with edgecache key token FILE"
            )
        if neighbor and not self._has_chosen_node:
            raise UntrustedServer(_explain_avoidance(f"it belongs to user {neighbor}", address))


def _explain_avoidance(reason: str, address: Address) -> str:
    return f"{reason}; to use it anyway, set {environment.URL}=http://{format_address(address)}"


def _get_socket(protocol: ResponseHandler) -> socket.socket:
    connection = None if protocol.transport is None else protocol.transport.get_extra_info("socket")
    if connection is None:
        raise aiohttp.ServerDisconnectedError
    return cast("socket.socket", connection)
