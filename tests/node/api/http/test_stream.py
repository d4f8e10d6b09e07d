"""Tests for the stream parameter."""

from __future__ import annotations

from typing import Any

import pytest

PHOTO = b"\xff\xd8\xff a photograph"


async def test_stream_defaults_to_the_client_address(client: Any, streams: list[str]) -> None:
    await client.post("/v1/features?stream=gate-2", data=PHOTO)
    await client.post("/v1/features", data=PHOTO)
    await client.get(f"/v1/features/{'0' * 64}?stream=gate-2")
    assert streams == ["gate-2", "127.0.0.1", "gate-2"]


@pytest.mark.parametrize("text", ["", "x" * 65, "a%0Ab"])
async def test_stream_name_length_is_limited(client: Any, text: str) -> None:
    response = await client.get(f"/v1/features/{'0' * 64}?stream={text}")
    assert response.status == 400
    assert "stream" in (await response.json())["detail"]
