"""A second connection to a member, which carries only images.

Socket and TLS buffers hold megabytes. On a slow link, a ping or a lookup that followed a photograph through the same
connection would wait for seconds, and the member would look dead.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from ...protocol import messages
from ..tasks import spawn

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ...protocol.connection import ResponseReceived
    from .peer_connection import PeerConnection


class UploadChannel:
    """A lazily opened connection for large requests. It refuses a peer that has restarted since `hello`."""

    def __init__(self, hello: messages.Hello, dial: Callable[[], Awaitable[PeerConnection]]) -> None:
        self._hello = hello
        self._dial = dial
        self._dial_lock = asyncio.Lock()
        self._connection: PeerConnection | None = None
        self._is_closed = False

    async def request(
        self, request: messages.Message, timeout_s: float, blob: bytes, on_uploaded: Callable[[], None]
    ) -> ResponseReceived | None:
        """Do what `PeerConnection.request` does, and call `on_uploaded` if `blob` arrives before the response."""
        if (connection := await self._connect()) is None:
            return None

        async def confirm() -> None:  # This task starts once the request is queued.
            await connection.protocol.drain()
            if await connection.request(messages.Ping(b"", 0), timeout_s) is not None:  # TCP keeps the order.
                on_uploaded()

        confirming = spawn(confirm())
        try:
            return await connection.request(request, timeout_s, (blob,), len(blob))
        finally:
            confirming.cancel()

    def close(self) -> None:
        """Fail the requests in flight and all later ones."""
        self._is_closed = True
        if self._connection is not None:
            self._connection.protocol.abort("the member's main connection has closed")

    async def _connect(self) -> PeerConnection | None:
        async with self._dial_lock:
            if self._connection is not None and self._connection.protocol.is_open:
                return self._connection
            with suppress(OSError, TimeoutError, ValueError):
                connection = await self._dial()
                is_same_boot = (connection.hello.id, connection.hello.boot) == (self._hello.id, self._hello.boot)
                if is_same_boot and not self._is_closed:
                    self._connection = connection
                    return connection
                connection.protocol.close()
            return None
