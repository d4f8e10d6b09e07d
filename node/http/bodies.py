"""Reads request bodies within size, memory and time limits."""

from __future__ import annotations

import asyncio
from codecs import BOM_UTF8
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, TypeVar

import msgspec
from aiohttp import HttpVersion11, hdrs, web

from ...protocol.http import BODY_BYTES_MAX, UPLOAD_IMAGE_BYTES_MAX
from .problems import Problem

if TYPE_CHECKING:
    pass
BODY_BYTES_SMALL = UPLOAD_IMAGE_BYTES_MAX
# 1,024 digests of 71 characters take 76 kB.
JSON_BYTES_MAX = 256 * 1024
# The memory budget for all bodies together. When it is exhausted, requests wait before their bodies are read.
BODIES_BYTES_MAX = 256 * 1024 * 1024
# A body of unknown length reserves memory in steps of this size.
RESERVE_STEP_BYTES = 32 * 1024 * 1024
RESERVE_TIMEOUT_S = 5.0
# A body must arrive within this time or average 4.5 Mbit/s, which cuts off a client that trickles bytes.
BODY_TIMEOUT_S = 60.0
BODY_BYTES_PER_S = 32 * 1024 * 1024 / 60

# These types are uninformative (curl --data-binary and urllib send the form type), so the content is sniffed.
GENERIC_TYPES = frozenset({"", "application/octet-stream", "application/x-www-form-urlencoded"})

_JSON_TYPES = GENERIC_TYPES | {"application/json"}
_Struct = TypeVar("_Struct", bound=msgspec.Struct)


class BodyReader:
    """Reads request bodies of up to `bytes_max` each, within a shared memory budget of `total_bytes_max`."""

    def __init__(self, bytes_max: int = BODY_BYTES_MAX, total_bytes_max: int = BODIES_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self._free_bytes = self._budget_bytes = max(total_bytes_max, bytes_max)
        self._freed = asyncio.Condition()

    @asynccontextmanager
    async def read(self, request: web.Request, bytes_max: int = BODY_BYTES_MAX) -> AsyncIterator[bytes]:
        """Read the request body, which counts against the memory budget until the context exits.

        Raises:
            Problem: 413 if the body exceeds `bytes_max` (before reading, if Content-Length shows it), 429 if no memory
                becomes available in time, 408 if the body arrives too slowly, or 415 if it is compressed.
        """
        bytes_max = min(self.bytes_max, bytes_max)
        check_length(request, bytes_max)
        reserved = RESERVE_STEP_BYTES if request.content_length is None else request.content_length
        reserved = min(reserved, bytes_max)
        await self._reserve(reserved)

        async def reserve_up_to(size: int) -> None:
            nonlocal reserved
            while size > reserved:
                step = min(RESERVE_STEP_BYTES, bytes_max - reserved)
                await self._reserve(step)
                reserved += step

        try:
            yield await _read_body(request, bytes_max, reserve_up_to)
        finally:
            async with self._freed:
                self._free_bytes += reserved
                self._freed.notify_all()

    async def _reserve(self, size: int) -> None:
        """Reserve `size` bytes of the budget, waiting if necessary. Raises `Problem` (429) on timeout."""
        try:
            async with asyncio.timeout(RESERVE_TIMEOUT_S), self._freed:
                await self._freed.wait_for(lambda: self._free_bytes >= size)
                self._free_bytes -= size
        except TimeoutError:
            reserved = self._budget_bytes - self._free_bytes
            detail = f"Cannot buffer {size} bytes: other uploads use {reserved} of {self._budget_bytes}. Retry later."
            raise Problem(429, detail, headers={"Retry-After": "1"}) from None


async def read_json(request: web.Request, struct_type: type[_Struct]) -> _Struct:
    """Read the JSON body as a `struct_type`. Raises `Problem` (400, 413 or 415) if the body is unacceptable."""
    check_json(request)
    check_length(request, JSON_BYTES_MAX)
    return parse_json(await _read_body(request, JSON_BYTES_MAX), struct_type)


def parse_json(body: bytes, struct_type: type[_Struct], hint: str = "") -> _Struct:
    """Decode `body` as a `struct_type`. Raises `Problem` (400), with `hint` appended, if it is invalid."""
    try:
        # Some editors and .NET write a byte order mark.
        return msgspec.json.decode(body.removeprefix(BOM_UTF8), type=struct_type)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Problem(400, f"body: {error}{hint}") from None


def check_json(request: web.Request) -> None:
    """Raise `Problem` (415) if Content-Type declares something other than JSON."""
    if content_type(request) not in _JSON_TYPES:
        raise Problem(415, f"Content-Type {content_type(request)!a}: expected application/json")


def content_type(request: web.Request) -> str:
    """Return the declared media type in lowercase and without parameters, or an empty string."""
    return request.headers.get(hdrs.CONTENT_TYPE, "").partition(";")[0].strip().lower()


def check_length(request: web.Request, bytes_max: int) -> None:
    """Raise `Problem` if Content-Length exceeds `bytes_max` (413) or the body is compressed (415)."""
    if request.content_length is not None and request.content_length > bytes_max:
        raise Problem(413, f"The body is {request.content_length} bytes; the limit is {bytes_max}.")
    coding = request.headers.get(hdrs.CONTENT_ENCODING, "identity").strip().lower()
    if coding != "identity":  # The digest is computed from the bytes as sent.
        raise Problem(415, f"Content-Encoding {coding!a}: send the body uncompressed")


async def defer_continue(request: web.Request) -> web.StreamResponse | None:
    """Accept `Expect: 100-continue`, which curl sends before a large body, but leave the reply to `_read_body`.

    This lets a handler reject the request before the client sends the body. Any other expectation gets a 417.
    """
    if request.headers[hdrs.EXPECT].lower() != "100-continue":
        return Problem(417, "Expect: only 100-continue is supported").to_response()
    return None


async def _read_body(
    request: web.Request, bytes_max: int, on_progress: Callable[[int], Awaitable[None]] | None = None
) -> bytes:
    """Read the whole body, first sending 100 Continue if the client expects it.

    `on_progress` receives the size so far and may wait in order to apply backpressure. Raises `Problem` if the body
    exceeds `bytes_max` (413) or arrives too slowly (408).
    """
    if hdrs.EXPECT in request.headers and request.version >= HttpVersion11:
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.writer.output_size = 0  # Keep aiohttp from counting this as part of the final response.
    chunks, size, timeout_s = [], 0, BODY_TIMEOUT_S
    try:
        async with asyncio.timeout(timeout_s) as timeout:
            started = asyncio.get_running_loop().time()
            async for chunk in request.content.iter_any():
                size += len(chunk)
                if size > bytes_max:
                    raise Problem(413, f"The body exceeds the limit of {bytes_max} bytes.")
                if on_progress is not None:
                    await on_progress(size)
                timeout_s = max(BODY_TIMEOUT_S, size / BODY_BYTES_PER_S)
                timeout.reschedule(started + timeout_s)
                chunks.append(chunk)
    except TimeoutError:
        if not timeout.expired():
            raise
        raise Problem(408, f"the body did not arrive within {timeout_s:.0f} s") from None
    return b"".join(chunks)
