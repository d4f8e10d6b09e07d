"""Serves HTTP connections: a limited number, and each must soon send its first request."""

from __future__ import annotations

import asyncio
import logging
import resource
from typing import Any

import aiohttp
from aiohttp import hdrs, web
from aiohttp.http import RawRequestMessage
from aiohttp.http_exceptions import HttpProcessingError

from .hits import HITS, STARTS, Hit, Hits
from .problems import Problem, sign

# At most half of this process's descriptors: the others are for peers, disk and the encoder. 10,000 idle connections
# would cost 50 MB.
CONNECTIONS_MAX = 1024
# After so long without the head of a request, the node closes a new connection.
FIRST_REQUEST_TIMEOUT_S = 10.0
KEEPALIVE_TIMEOUT_S = 30.0
# A leaving node waits so long for open requests to end.
SHUTDOWN_TIMEOUT_S = 5.0
# The parser's message about bytes that are no HTTP quotes them; the answer contains this much of it.
QUOTED_CHARS_MAX = 200

# The private members of aiohttp's RequestHandler that the fast path uses. It is disabled if any of them is missing.
FAST_PATH_MEMBERS = (
    "_force_close", "_loop", "_messages", "_next_keepalive_close_time", "_request_count", "_upgraded", "_waiter",
)  # fmt: skip
_TESTED_AIOHTTP = "3.14"

_log = logging.getLogger(__name__)


def http_runner(app: web.Application, connections_max: int | None = None) -> web.AppRunner:
    """A runner for `app`, to set up and give sites. It writes no access log, since paths contain whole digests.

    Without `connections_max`, CONNECTIONS_MAX or half of the descriptors that this process may open.
    """
    if connections_max is None:
        descriptors_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        connections_max = min(CONNECTIONS_MAX, descriptors_max // 2)
    if not hasattr(web.AppRunner, "_make_server"):
        _warn_disabled("the HTTP fast path, the connection limit and the first-request timeout", ["_make_server"])
        return web.AppRunner(app, shutdown_timeout=SHUTDOWN_TIMEOUT_S, **_handler_options())
    return _Runner(app, connections_max)


def _handler_options() -> dict[str, Any]:
    """Return the keyword arguments for aiohttp's `RequestHandler`."""
    return {"access_log": None, "logger": _log, "keepalive_timeout": KEEPALIVE_TIMEOUT_S}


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
        server = await super()._make_server()
        fast_path, probe = self.app.get(HITS), server()
        if missing := [name for name in FAST_PATH_MEMBERS if not hasattr(probe, name)]:
            _warn_disabled("the HTTP fast path", missing)
            fast_path = None
        return _Server(server, fast_path, self._connections_max, **_handler_options())


class _Server(web.Server):
    """aiohttp's server as `made` for the application; it also counts and times connections."""

    def __init__(self, made: web.Server, hits: Hits | None, connections_max: int, **kwargs: Any) -> None:
        super().__init__(self._answer, request_factory=made.request_factory, **kwargs)
        self._options = {"loop": asyncio.get_running_loop(), **kwargs}
        self._handle = made.request_handler
        self._hits = hits
        self._connections_max = connections_max
        self._silent: dict[web.RequestHandler, asyncio.TimerHandle] = {}

    def __call__(self) -> web.RequestHandler:
        if self._hits is None:
            return _Connection(self, **self._options)
        return _FastPathConnection(self, self._hits, **self._options)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        loop = asyncio.get_running_loop()
        if len(self.connections) > self._connections_max:
            transport.write(_full(self._connections_max))
            # Not at once: aiohttp's handler starts after this, and would log a closed connection as an internal error.
            loop.call_soon(transport.close)
            return
        self._silent[handler] = loop.call_later(FIRST_REQUEST_TIMEOUT_S, handler.force_close)

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        self.heard(handler)
        super().connection_lost(handler, exc)

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        self.heard(request.protocol)
        return await self._handle(request)

    def heard(self, handler: web.RequestHandler) -> None:
        """Its first request has come, or it has ended."""
        if (timer := self._silent.pop(handler, None)) is not None:
            timer.cancel()


def _full(connections_max: int) -> bytes:
    """The answer to a connection beyond the limit, sent before any request."""
    body = Problem(503, f"more than {connections_max} connections").response().body
    assert isinstance(body, bytes)
    return (
        b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/problem+json\r\nRetry-After: 1\r\n"
        b"Connection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    )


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
        super().handle_error(request, status, exc, message)  # which logs it, and raises when an answer has begun
        why = " ".join((message or "").replace("^", "").split())
        problem = Problem(status, f"no HTTP request: {why[:QUOTED_CHARS_MAX]}" if why else "internal error")
        response = problem.response()
        sign(response)
        response.force_close()
        return response


class _FastPathConnection(_Connection):
    """aiohttp's handler, which gets only what `Hits` does not answer; bytes that are no HTTP get problem details too.

    `Hits` sees a request only where one begins, while none is being answered. Where that is not sure, as after requests
    that came together, the connection is aiohttp's for good.
    """

    __slots__ = ("_hits", "_left", "_server")

    def __init__(self, server: _Server, hits: Hits | None, **kwargs: Any) -> None:
        super().__init__(server, **kwargs)
        self._server = server
        self._hits = hits
        self._left = 0  # bytes of the last request that are still to come

    def data_received(self, data: bytes) -> None:
        """Answer a hit, or leave the request to aiohttp."""
        if self._hits is None or not data:  # without data, aiohttp calls itself
            super().data_received(data)
        elif not self._left and data.startswith(STARTS) and (hit := self._hit(self._hits, data)) is not None:
            self._send(hit)
        else:
            count = self._request_count
            super().data_received(data)
            if self._left:
                self._left -= len(data)
            else:
                self._left = self._rest(data) if self._request_count == count + 1 else -1
            if self._left < 0:
                self._hits = None

    def _rest(self, data: bytes) -> int:
        """How many bytes are still to come of the one request that `data` begins; less than 0 if that is not sure."""
        message, _ = self._messages[-1]
        head, end, body = data.partition(b"\r\n\r\n")
        if not isinstance(message, RawRequestMessage) or message.chunked or self._upgraded or not end:
            return -1
        size = message.headers.get(hdrs.CONTENT_LENGTH, "0")
        if head.count(b"\n") != head.count(b"\r\n") or not (size.isascii() and size.isdigit()):
            return -1
        return int(size) - len(body)

    def _hit(self, hits: Hits, data: bytes) -> Hit | None:
        is_idle = not self._request_count or (self._waiter is not None and not self._waiter.done())
        if not is_idle or self._force_close or self.transport is None or self.transport.get_write_buffer_size():
            return None  # aiohttp waits for a client that does not read what it was sent
        try:
            return hits.answer(self, data)
        except Exception:
            _log.exception("a request was left to aiohttp")  # which answers it, or says that this is our fault
            return None

    def _send(self, hit: Hit) -> None:
        assert self.transport is not None
        self._server.heard(self)
        self._next_keepalive_close_time = self._loop.time() + KEEPALIVE_TIMEOUT_S
        self.transport.writelines(hit.parts)
        if hit.closes:
            self.transport.close()


def _is_ours(record: logging.LogRecord) -> bool:
    """False for the tracebacks that aiohttp logs when a client sends no HTTP, or disconnects halfway."""
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError | ConnectionError))


_log.addFilter(_is_ours)
