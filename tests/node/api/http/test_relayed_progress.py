"""Receipts for the transfers that a node makes on a client's behalf."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from edgecache.common.transfer_progress import report_progress
from edgecache.node.api.http import relayed_progress
from edgecache.node.lookup.query import FeatureQuery, deadline
from edgecache.protocol.http import RECEIPTS_OPTION

from .helpers import raw


@pytest.mark.parametrize(
    ("option", "is_moving", "has_receipts"),
    [(RECEIPTS_OPTION, True, True), (RECEIPTS_OPTION, False, False), ("keep-alive", True, False)],
)
async def test_client_that_asks_hears_of_progress_until_the_response(monkeypatch, option, is_moving, has_receipts):
    async def transfer():
        async with deadline(FeatureQuery()):
            for _ in range(5):
                await asyncio.sleep(0.01)
                if is_moving:
                    report_progress()

    async def handle(request):
        await transfer()
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"start")
        await transfer()
        await response.write(b"finish")
        return response

    monkeypatch.setattr(relayed_progress, "INTERVAL_S", 0.015)
    app = web.Application(middlewares=[relayed_progress.relay_progress])
    app.router.add_get("/", handle)
    async with TestClient(TestServer(app)) as client:
        request = f"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: {option}\r\n\r\n"
        interim, response = (await raw(client, request.encode(), until=b"finish")).split(b"200 OK")
    assert (b"102 Processing" in interim) == has_receipts
    assert b"102 Processing" not in response
