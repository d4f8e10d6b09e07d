"""Tests for namespace isolation."""

from __future__ import annotations

import io
import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from edgecache import Client as Cache
from edgecache import SyncClient
from edgecache.protocol.features import Source
from edgecache.protocol.keys import digest_of, format_digest
from edgecache.protocol.namespaces import Namespace

if TYPE_CHECKING:
    from tests.cluster import LocalNode
    from tests.fixtures import Serve

    Client = Any  # aiohttp's TestClient

PHOTO = b"\xff\xd8\xff a photograph"
DIGEST = digest_of(PHOTO)
URL = f"/v1/features/{DIGEST.hex()}"
SECRET = "the-secret-of-camera-1"
OURS = {"EdgeCache-Namespace": SECRET}
STRANGERS = [{}, {"EdgeCache-Namespace": "the-secret-of-camera-2"}]
ARRAY = np.linspace(-1, 1, 24, dtype=np.float32).reshape(3, 8)
MINE: Any = {"encoder": "mine", "version": "1"}


async def batch(client: Client, headers: dict[str, str]) -> list[str]:
    """Return the images that a batch get finds."""
    response = await client.post("/v1/features:batchGet", json={"digests": [DIGEST.hex()]}, headers=headers)
    body = await response.read()
    head = json.loads(body[8 : 8 + int.from_bytes(body[:8], "little")])
    return [name for name in head if name != "__metadata__"]


async def test_with_the_secret_every_call_finds_the_features(client: Client, node: LocalNode) -> None:
    encoded = await client.post("/v1/features", data=PHOTO, headers=OURS)
    fetched = await client.get(URL, headers=OURS)
    assert (encoded.status, fetched.status) == (200, 200)
    assert [response.headers["EdgeCache-Source"] for response in (encoded, fetched)] == ["encoder", "memory"]
    assert {response.headers["EdgeCache-Digest"] for response in (encoded, fetched)} == {format_digest(DIGEST)}
    assert "EdgeCache-Namespace" in fetched.headers["Vary"]
    assert (await client.head(URL, headers=OURS)).status == 200
    assert await batch(client, OURS) == [DIGEST.hex()]
    assert node.encoder.images == [PHOTO]


async def test_client_without_the_secret_cannot_read_or_delete(client: Client, node: LocalNode) -> None:
    await client.post("/v1/features", data=PHOTO, headers=OURS)
    for headers in STRANGERS:
        missed = await client.get(URL, headers=headers)
        assert missed.status == 404
        assert format_digest(DIGEST) in (await missed.json())["detail"]
        assert (await client.head(URL, headers=headers)).status == 404
        assert await batch(client, headers) == []
        assert (await client.delete(URL, headers=headers)).status == 404
        deleted = await client.post("/v1/invalidations", json={"digests": [DIGEST.hex()]}, headers=headers)
        assert (await deleted.json())["forgotten"] == 0
    # An encode reveals only that nobody has sent the image within the client's own namespace.
    for headers in STRANGERS:
        encoded = await client.post("/v1/features", data=PHOTO, headers=headers)
        assert encoded.headers["EdgeCache-Source"] == "encoder"
    assert node.encoder.images == [PHOTO] * 3
    assert (await client.get(URL, headers=OURS)).status == 200


async def test_delete_is_limited_to_its_namespace(client: Client) -> None:
    for headers in (OURS, {}):
        await client.post("/v1/features", data=PHOTO, headers=headers)
    assert (await client.delete(URL, headers=OURS)).status == 204
    assert (await client.get(URL, headers=OURS)).status == 404
    assert (await client.get(URL)).status == 200


async def test_stored_keys_do_not_reveal_the_image(client: Client, node: LocalNode) -> None:
    file = io.BytesIO()
    np.save(file, ARRAY)
    put = await client.put(URL, data=file.getvalue(), params=MINE, headers=OURS)
    assert put.status == 201
    assert (await put.json())["digest"] == put.headers["EdgeCache-Digest"] == format_digest(DIGEST)
    headers = OURS | {"Accept": "application/vnd.edgecache.payload"}
    payload = await (await client.get(URL, params=MINE, headers=headers)).read()
    assert Namespace(SECRET).salt(DIGEST) in payload
    assert DIGEST not in payload
    # The unmodified payload can be put again, but only into its own namespace.
    as_payload = {"Content-Type": "application/vnd.edgecache.payload"}
    assert (await client.put(URL, data=payload, headers=OURS | as_payload)).status == 201
    assert (await client.put(URL, data=payload, headers=as_payload)).status == 422


@pytest.mark.parametrize("headers", [[("EdgeCache-Namespace", "short")], [*OURS.items(), *OURS.items()]])
async def test_a_malformed_namespace_is_400_and_not_quoted(client: Client, headers: list[tuple[str, str]]) -> None:
    response = await client.get(URL, headers=headers)
    assert response.status == 400
    detail = (await response.json())["detail"]
    assert "expected 16 to 128" in detail or "given 2 times" in detail
    assert headers[0][1] not in detail


async def test_a_client_with_the_secret_gets_the_requested_digest_back(node: LocalNode, serve: Serve) -> None:
    url = str((await serve(node)).make_url("/"))
    async with Cache(url, namespace=SECRET) as ours, Cache(url) as stranger:
        encoded = await ours.encode(PHOTO)
        assert encoded.key.digest == DIGEST
        fetched = await ours.get(DIGEST)
        assert fetched is not None
        assert (fetched.key.digest, fetched.source) == (DIGEST, Source.MEMORY)
        assert list(await ours.get_many([DIGEST])) == [DIGEST]
        assert await ours.put(DIGEST, ARRAY, **MINE) == 1
        assert await ours.has(DIGEST, **MINE)
        assert await stranger.get(DIGEST) is None
        assert await stranger.get_many([DIGEST]) == {}
        assert not await stranger.has(DIGEST, **MINE)
        assert not await stranger.forget(DIGEST)
        assert await ours.forget(DIGEST)
        assert await ours.get(DIGEST) is None


def test_the_sync_client_takes_a_namespace_too() -> None:
    with SyncClient(namespace=SECRET), pytest.raises(ValueError, match="namespace of 5 characters"):
        SyncClient(namespace="short")
