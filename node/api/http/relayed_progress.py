"""Tells a client that its request is waiting for this node's own transfers, which the client cannot see.

A photograph needs half a minute to reach a member on bad Wi-Fi. The client would take that for a stuck request.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from aiohttp import web

from ....common.transfer_progress import TransferProgress
from ....protocol.http import RECEIVED_HEADER
from .transfers import accepts_receipts

if TYPE_CHECKING:
    from aiohttp.typedefs import Handler

INTERVAL_S = 1.0


@web.middleware
async def relay_progress(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Send a receipt after each interval in which a transfer advanced, if the client has asked for receipts."""
    if not accepts_receipts(request):
        return await handler(request)
    loop = asyncio.get_running_loop()
    progress = TransferProgress()
    timer: asyncio.TimerHandle

    def check(since: float) -> None:
        nonlocal timer
        transport = request.transport
        has_response_begun = request.writer.output_size > 0
        if transport is None or transport.is_closing() or has_response_begun:
            return
        if progress.last_at() > since:
            received_bytes = request.content.total_bytes if request.body_exists else 0
            receipt = f"HTTP/1.1 102 Processing\r\n{RECEIVED_HEADER}: {received_bytes}\r\n\r\n"
            transport.write(receipt.encode())
        timer = loop.call_later(INTERVAL_S, check, loop.time())

    timer = loop.call_later(INTERVAL_S, check, loop.time())
    try:
        with progress.collect():
            return await handler(request)
    finally:
        timer.cancel()
