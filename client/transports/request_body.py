"""Streams a large request body through aiohttp without copying it."""

from __future__ import annotations

import asyncio

from aiohttp import Payload
from aiohttp.abc import AbstractStreamWriter

from .progress import Transfer

# Other tasks run between slices, and a slow connection buffers at most one.
SLICE_BYTES = 256 * 1024


class SlicedBody(Payload):
    """A payload that is written as `memoryview` slices.

    aiohttp writes `bytes` in one piece, and copies a `BytesIO` twice.
    """

    _autoclose = True  # There is nothing to close.

    def __init__(self, body: bytes | memoryview, transfer: Transfer | None = None) -> None:
        super().__init__(body)
        self._body = body
        self._transfer = transfer
        self._size = len(body)

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return str(self._body, encoding, errors)

    async def write(self, writer: AbstractStreamWriter) -> None:
        view = memoryview(self._body)
        for start in range(0, len(view), SLICE_BYTES):
            if start:
                await asyncio.sleep(0)
            await writer.write(view[start : start + SLICE_BYTES])
            if self._transfer is not None:
                self._transfer.record_write(asyncio.get_running_loop().time())
