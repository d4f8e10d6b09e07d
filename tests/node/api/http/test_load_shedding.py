"""Tests for load shedding."""

from __future__ import annotations

import asyncio
from typing import Any

from edgecache.compat import aio

from tests.cluster import LocalNode
from tests.fixtures import Serve

from .helpers import PHOTO, URL, problem


async def test_excess_requests_get_503_with_retry_after(node: LocalNode, serve: Serve) -> None:
    client: Any = await serve(node, in_flight_max=1)
    node.encoder.gate.clear()
    encoding = asyncio.ensure_future(client.post("/v1/features", data=PHOTO))
    await aio.wait_for(node.encoder.called.wait(), 10)
    shed = await client.get(URL)
    assert "1 requests are in flight; the limit is 1" in await problem(shed, 503)
    assert shed.headers["Retry-After"] == "1"
    for path in ("/healthz", "/metrics", "/v1/stats"):
        assert (await client.get(path)).status == 200
    node.encoder.gate.set()
    assert (await encoding).status == 200
    assert (await client.get(URL)).status == 200
