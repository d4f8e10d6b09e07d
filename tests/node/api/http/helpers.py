"""Sample requests, and the checks that apply to every error response."""

from __future__ import annotations

import asyncio
import io
import json
from typing import Any

import numpy as np
from aiohttp.test_utils import TestClient
from edgecache.protocol.keys import digest_of
from edgecache.protocol.problems import ProblemCode

PHOTO = b"\xff\xd8\xff a photograph"
DIGEST = digest_of(PHOTO)
URL = f"/v1/features/{DIGEST.hex()}"
MINE = {"encoder": "mine", "version": "1"}
ARRAY = np.linspace(-1, 1, 24, dtype=np.float32).reshape(3, 8)


async def problem(response: Any, status: int) -> str:
    """Check that `response` is an RFC 9457 problem with `status`, and return its detail."""
    body = json.loads(await response.read())
    assert (response.status, body["status"]) == (status, status), body
    assert response.headers["Content-Type"] == "application/problem+json"
    assert response.headers["X-Content-Type-Options"] == "nosniff"
    assert set(body) >= {"type", "title", "status", "detail"}
    assert body["code"] in list(ProblemCode)
    assert body["detail"]
    detail: str = body["detail"]
    return detail


async def raw(client: TestClient, request: bytes, *, until: bytes = b"\r\n\r\n") -> bytes:
    """Send a request that no HTTP library would produce, and return the first bytes of the response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", client.server.port)
    try:
        writer.write(request)
        await writer.drain()
        return await reader.readuntil(until)
    finally:
        writer.close()


def npy(array: Any) -> bytes:
    file = io.BytesIO()
    np.save(file, array)
    return file.getvalue()
