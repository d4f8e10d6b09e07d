"""Reads the bodies of requests, within limits; refuses what is no image; turns what is put into a payload."""

from __future__ import annotations

import asyncio
from codecs import BOM_UTF8
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, TypeVar

import msgspec
from aiohttp import HttpVersion11, hdrs, web

from ...protocol.http import BODY_BYTES_MAX, PICTURE_BYTES_MAX
from .problems import Problem

if TYPE_CHECKING:
    pass
BODY_BYTES_SMALL = PICTURE_BYTES_MAX
# 1,024 digests of 71 characters take 76 kB.
JSON_BYTES_MAX = 256 * 1024
# Memory for all bodies together. Beyond, a request waits for room, and the node does not read its body yet.
BODIES_BYTES_MAX = 256 * 1024 * 1024
# A body of unknown length takes room in steps of this size.
ROOM_BYTES = 32 * 1024 * 1024
ROOM_TIMEOUT_S = 5.0
# A body must arrive within this time, plus its size at 4.5 Mbit/s. So a client that sends a byte a second ends too.
BODY_TIMEOUT_S = 60.0
BODY_BYTES_PER_S = 32 * 1024 * 1024 / 60

# These types mean nothing (curl --data-binary and urllib send a form's type), so the bytes decide.
UNSPECIFIC_TYPES = frozenset({"", "application/octet-stream", "application/x-www-form-urlencoded"})

_JSON_TYPES = UNSPECIFIC_TYPES | {"application/json"}
_Struct = TypeVar("_Struct", bound=msgspec.Struct)


class Bodies:
    """Reads bodies of up to `bytes_max` bytes each, and holds at most `together_max` bytes at a time."""

    def __init__(self, bytes_max: int = BODY_BYTES_MAX, together_max: int = BODIES_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self._room = self._room_max = max(together_max, bytes_max)
        self._freed = asyncio.Condition()

    @asynccontextmanager
    async def read(self, request: web.Request, bytes_max: int = BODY_BYTES_MAX) -> AsyncIterator[bytes]:
        """The body of `request`, of up to `bytes_max` bytes; it counts as held until the block ends.

        Problem 413 when it is too large, before reading anything if Content-Length shows that; 429 without room in
        time; 408 when the body takes too long; 415 for a compressed one.
        """
        bytes_max = min(self.bytes_max, bytes_max)
        check_length(request, bytes_max)
        taken = ROOM_BYTES if request.content_length is None else request.content_length
        taken = min(taken, bytes_max)
        await self._take(taken)

        async def grown(size: int) -> None:
            nonlocal taken
            while size > taken:
                more = min(ROOM_BYTES, bytes_max - taken)
                await self._take(more)
                taken += more

        try:
            yield await _read(request, bytes_max, grown)
        finally:
            async with self._freed:
                self._room += taken
                self._freed.notify_all()

    async def _take(self, length: int) -> None:
        try:
            async with asyncio.timeout(ROOM_TIMEOUT_S), self._freed:
                await self._freed.wait_for(lambda: self._room >= length)
                self._room -= length
        except TimeoutError:
            held = self._room_max - self._room
            detail = f"no room for a body of {length} bytes besides {held} bytes of others, at most {self._room_max}"
            raise Problem(429, detail, headers={"Retry-After": "1"}) from None


async def read_json(request: web.Request, shape: type[_Struct]) -> _Struct:
    """The JSON body of `request` as a `shape`; Problem 400 names what does not fit, 415 and 413 as for any body."""
    check_json(request)
    check_length(request, JSON_BYTES_MAX)
    return parsed(await _read(request, JSON_BYTES_MAX), shape)


def parsed(body: bytes, shape: type[_Struct], expected: str = "") -> _Struct:
    """The JSON in `body` as a `shape`; Problem 400."""
    try:
        return msgspec.json.decode(body.removeprefix(BOM_UTF8), type=shape)  # some editors and .NET write that mark
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Problem(400, f"body: {error}{expected}") from None


def check_json(request: web.Request) -> None:
    """Raise Problem 415 if the body is declared as something else than JSON."""
    if content_type(request) not in _JSON_TYPES:
        raise Problem(415, f"Content-Type {content_type(request)!a}: expected application/json")


def content_type(request: web.Request) -> str:
    """The declared media type of the body, in lower case without its parameters; empty if there is none."""
    return request.headers.get(hdrs.CONTENT_TYPE, "").partition(";")[0].strip().lower()


def check_length(request: web.Request, bytes_max: int) -> None:
    """Raise Problem 413 if Content-Length exceeds `bytes_max`, 415 if the body is compressed."""
    if request.content_length is not None and request.content_length > bytes_max:
        raise Problem(413, f"body of {request.content_length} bytes, at most {bytes_max}")
    coding = request.headers.get(hdrs.CONTENT_ENCODING, "identity").strip().lower()
    if coding != "identity":  # the digest is computed from the bytes as sent
        raise Problem(415, f"Content-Encoding {coding!a}: send the body uncompressed")


async def expected(request: web.Request) -> web.StreamResponse | None:
    """Accepts `Expect: 100-continue`, which curl sends before a large body; `_read` then asks for the body.

    So whatever refuses the request does so before the body is sent.
    """
    if request.headers[hdrs.EXPECT].lower() != "100-continue":
        return Problem(417, "Expect: only 100-continue is supported").response()
    return None


async def _read(request: web.Request, bytes_max: int, grown: Callable[[int], Awaitable[None]] | None = None) -> bytes:
    """The body; `grown` gets the size so far, and may delay the rest."""
    if hdrs.EXPECT in request.headers and request.version >= HttpVersion11:
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.writer.output_size = 0  # so that aiohttp does not count this as part of the answer
    chunks, size, timeout_s = [], 0, BODY_TIMEOUT_S
    try:
        async with asyncio.timeout(timeout_s) as timeout:
            started = asyncio.get_running_loop().time()
            async for chunk in request.content.iter_any():
                size += len(chunk)
                if size > bytes_max:
                    raise Problem(413, f"body of more than {bytes_max} bytes")
                if grown is not None:
                    await grown(size)
                timeout_s = max(BODY_TIMEOUT_S, size / BODY_BYTES_PER_S)
                timeout.reschedule(started + timeout_s)
                chunks.append(chunk)
    except TimeoutError:
        if not timeout.expired():
            raise
        raise Problem(408, f"the body did not arrive within {timeout_s:.0f} s") from None
    return b"".join(chunks)
