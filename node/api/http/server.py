"""Extends aiohttp's server with a connection limit, a first-request timeout, graceful shutdown and the fast path."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from http import HTTPStatus
from typing import Any

import aiohttp
from aiohttp import hdrs, web
from aiohttp.http import RawRequestMessage
from aiohttp.http_exceptions import HttpProcessingError

from ....common import system
from ....compat import aio
from .fast_path import FAST_PATH, REQUEST_PREFIXES, HttpFastPath, RawResponse
from .problems import Problem, add_common_headers

# HTTP may use at most half of the file descriptors, leaving the rest for peers, the disk and the encoder. 10,000 idle
# connections would cost 50 MB.
CONNECTIONS_MAX = 1024
# A new connection is closed unless it sends request headers within this time.
FIRST_REQUEST_TIMEOUT_S = 10.0
KEEPALIVE_TIMEOUT_S = 30.0
# The grace period for in-flight requests at shutdown.
SHUTDOWN_TIMEOUT_S = 5.0
# aiohttp pauses a connection once it has buffered twice this much of a body.
READ_BUFFER_BYTES = 64 * 1024
# Parser errors quote the malformed input, so they are truncated to this length.
QUOTED_CHARS_MAX = 200

# The private members of aiohttp's RequestHandler that the fast path uses. It is disabled if any of them is missing.
FAST_PATH_MEMBERS = (
    "_force_close", "_loop", "_messages", "_next_keepalive_close_time", "_request_count", "_upgraded", "_waiter",
)  # fmt: skip
_TESTED_AIOHTTP = "3.14"

_log = logging.getLogger(__name__)


def http_runner(app: web.Application, connections_max: int | None = None) -> web.AppRunner:
    """Create a runner for `app`. aiohttp's access log is disabled, because paths contain full digests."""
    if connections_max is None:
        connections_max = default_connections_max()
    if not hasattr(web.AppRunner, "_make_server"):
        _warn_disabled("the HTTP fast path, the connection limit and the first-request timeout", ["_make_server"])
        return web.AppRunner(app, shutdown_timeout=SHUTDOWN_TIMEOUT_S, **_handler_options())
    return _Runner(app, connections_max)


def default_connections_max() -> int:
    """Return `CONNECTIONS_MAX` or half of the file descriptor limit, whichever is lower."""
    descriptors_max = system.resource_limit("NOFILE")
    return min(CONNECTIONS_MAX, descriptors_max // 2)


def _handler_options() -> dict[str, Any]:
    """Return the keyword arguments for aiohttp's `RequestHandler`."""
    return {
        "access_log": None,
        "logger": _log,
        "keepalive_timeout": KEEPALIVE_TIMEOUT_S,
        "read_bufsize": READ_BUFFER_BYTES,
        "auto_decompress": False,  # Compressed bodies are rejected, so they must not be inflated first.
    }


def _warn_disabled(feature: str, missing: list[str]) -> None:
    """Log that `feature` is disabled because aiohttp lacks the private members in `missing`."""
    _log.warning(
        "Disabled %s because aiohttp %s has no %s. Upgrade edgecache or install aiohttp %s.",
        feature, aiohttp.__version__, ", ".join(missing), _TESTED_AIOHTTP,
    )  # fmt: skip


class _Runner(web.AppRunner):
    """An application runner that uses `_Server`, with the fast path if the installed aiohttp supports it."""

    def __init__(self, app: web.Application, connections_max: int) -> None:
        super().__init__(app, shutdown_timeout=SHUTDOWN_TIMEOUT_S, **_handler_options())
        self._connections_max = connections_max

    async def _make_server(self) -> web.Server:
        """Wrap aiohttp's server, disabling the fast path with a warning if aiohttp lacks a required member."""
        server = await super()._make_server()
        fast_path, probe = self.app.get(FAST_PATH), server()
        if missing := [name for name in FAST_PATH_MEMBERS if not hasattr(probe, name)]:
            _warn_disabled("the HTTP fast path", missing)
            fast_path = None
        return _Server(server, fast_path, self._connections_max, **_handler_options())


class _Server(web.Server):
    """Wraps aiohttp's server to limit connections, time out unused ones and drain uploads at shutdown."""

    def __init__(self, server: web.Server, fast_path: HttpFastPath | None, connections_max: int, **kwargs: Any) -> None:
        super().__init__(self._dispatch, request_factory=server.request_factory, **kwargs)
        self._options = {"loop": asyncio.get_running_loop(), **kwargs}
        self._handle = server.request_handler
        self._fast_path = fast_path
        self._connections_max = connections_max
        self._first_request_timers: dict[web.RequestHandler, asyncio.TimerHandle] = {}
        self._uploads: dict[web.RequestHandler, asyncio.Event] = {}
        """Connections with an upload in progress. Each event is set when its handler returns."""
        self._is_stopping = False

    def __call__(self) -> web.RequestHandler:
        """Create the protocol for a new connection."""
        if self._fast_path is None:
            return _Connection(self, **self._options)
        return _FastPathConnection(self, self._fast_path, **self._options)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """Start the first-request timeout, or send a 503 and close the connection if it is over the limit."""
        super().connection_made(handler, transport)
        loop = asyncio.get_running_loop()
        if len(self.connections) > self._connections_max:
            transport.write(serialize_refusal(503, f"more than {self._connections_max} connections"))
            # Defer the close. aiohttp's handler starts next and would log a closed connection as an internal error.
            loop.call_soon(transport.close)
            return
        self._first_request_timers[handler] = loop.call_later(FIRST_REQUEST_TIMEOUT_S, handler.force_close)

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        self.cancel_timeout(handler)
        super().connection_lost(handler, exc)

    async def _dispatch(self, request: web.BaseRequest) -> web.StreamResponse:
        """Cancel the connection's first-request timeout and pass `request` to the application."""
        handler = request.protocol
        self.cancel_timeout(handler)
        if request.content.is_eof():
            return await self._handle(request)
        if self._is_stopping:
            return _closing_response(Problem(503, "the node is stopping", headers={hdrs.RETRY_AFTER: "1"}))
        self._uploads[handler] = asyncio.Event()
        try:
            return await self._handle(request)
        finally:
            self._uploads.pop(handler).set()
            if self._is_stopping:
                handler.close()

    def pre_shutdown(self) -> None:
        """Close connections that are not uploading. aiohttp discards data received after `close`."""
        self._is_stopping = True
        for handler in self.connections:
            if handler not in self._uploads:
                handler.close()

    async def shutdown(self, timeout: float | None = None) -> None:
        """Wait up to `timeout` seconds for in-flight requests, then close all connections."""
        now = asyncio.get_running_loop().time
        deadline = now() + (timeout or SHUTDOWN_TIMEOUT_S)
        with suppress(TimeoutError):
            async with aio.timeout_at(deadline):
                for is_done in list(self._uploads.values()):
                    await is_done.wait()
        await super().shutdown(max(deadline - now(), 0.001))  # aiohttp takes 0 to mean no limit.

    def cancel_timeout(self, handler: web.RequestHandler) -> None:
        """Cancel the first-request timeout of a connection that has sent a request or closed."""
        if (timer := self._first_request_timers.pop(handler, None)) is not None:
            timer.cancel()


def serialize_refusal(status: int, detail: str) -> bytes:
    """Return the raw response to a connection that is refused before its request is read."""
    body = Problem(status, detail).to_response().body
    assert isinstance(body, bytes)
    retry = "Retry-After: 1\r\n" if status == 503 else ""
    return (
        f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nContent-Type: application/problem+json\r\n{retry}"
        f"Connection: close\r\nContent-Length: {len(body)}\r\n\r\n"
    ).encode() + body


def _closing_response(problem: Problem) -> web.Response:
    """Return `problem` as a response that closes the connection."""
    response = problem.to_response()
    add_common_headers(response)
    response.force_close()
    return response


class _Connection(web.RequestHandler):
    """A connection handler that responds to malformed HTTP with problem details."""

    __slots__ = ()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Return problem details for a request that failed outside the application, and close the connection."""
        super().handle_error(request, status, exc, message)  # This logs, and raises if a response has started.
        reason = " ".join((message or "").replace("^", "").split())
        problem = Problem(
            status, f"malformed HTTP request: {reason[:QUOTED_CHARS_MAX]}" if reason else "internal error"
        )
        return _closing_response(problem)


class _FastPathConnection(_Connection):
    """A connection handler that offers each request to the fast path before passing it to aiohttp.

    The fast path is used only at a request boundary while no response is in progress. Once the boundary is uncertain,
    for example after pipelined requests, aiohttp handles the rest of the connection.
    """

    __slots__ = ("_fast_path", "_remaining_bytes", "_server")

    def __init__(self, server: _Server, fast_path: HttpFastPath | None, **kwargs: Any) -> None:
        super().__init__(server, **kwargs)
        self._server = server
        self._fast_path = fast_path
        self._remaining_bytes = 0  # Bytes of the current request that have not arrived yet.

    def data_received(self, data: bytes) -> None:
        """Serve `data` from the fast path if possible, and pass it to aiohttp otherwise."""
        if self._fast_path is None or not data:  # aiohttp calls this method itself with empty data.
            super().data_received(data)
        elif (
            not self._remaining_bytes
            and data.startswith(REQUEST_PREFIXES)
            and (response := self._try_fast_path(self._fast_path, data)) is not None
        ):
            self._send(response)
        else:
            count = self._request_count
            super().data_received(data)
            if self._remaining_bytes:
                self._remaining_bytes -= len(data)
            else:
                self._remaining_bytes = self._count_remaining(data) if self._request_count == count + 1 else -1
            if self._remaining_bytes < 0:
                self._fast_path = None

    def _count_remaining(self, data: bytes) -> int:
        """Return how many bytes of the request starting in `data` are outstanding, or a negative number if unknown."""
        message, _ = self._messages[-1]
        head, end, body = data.partition(b"\r\n\r\n")
        if not isinstance(message, RawRequestMessage) or message.chunked or self._upgraded or not end:
            return -1
        size = message.headers.get(hdrs.CONTENT_LENGTH, "0")
        if head.count(b"\n") != head.count(b"\r\n") or not (size.isascii() and size.isdigit()):
            return -1
        return int(size) - len(body)

    def _try_fast_path(self, fast_path: HttpFastPath, data: bytes) -> RawResponse | None:
        """Return the fast path's response, or None if the connection is busy or the request is not eligible."""
        is_idle = not self._request_count or (self._waiter is not None and not self._waiter.done())
        if not is_idle or self._force_close or self.transport is None or self.transport.get_write_buffer_size():
            return None  # aiohttp applies backpressure to a client that is not reading.
        try:
            return fast_path.respond(self, data)
        except Exception:
            _log.exception("The HTTP fast path failed; passing the request to aiohttp.")
            return None

    def _send(self, response: RawResponse) -> None:
        """Write a fast-path response and extend the keep-alive deadline."""
        assert self.transport is not None
        self._server.cancel_timeout(self)
        self._next_keepalive_close_time = self._loop.time() + KEEPALIVE_TIMEOUT_S
        self.transport.writelines(response.parts)
        if response.closes:
            self.transport.close()


def _should_log(record: logging.LogRecord) -> bool:
    """Return False for tracebacks that aiohttp logs when a client sends malformed HTTP or disconnects."""
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError | ConnectionError))


_log.addFilter(_should_log)
