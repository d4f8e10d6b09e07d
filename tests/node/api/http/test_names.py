"""Tests for custom names used in place of digests."""

from __future__ import annotations

import io
import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import format_digest, parse_digest

if TYPE_CHECKING:
    from pathlib import Path

    from tests.cluster import LocalNode
    from tests.fixtures import Connect, Run

    Client = Any  # aiohttp's TestClient

NAME = "name:shelf-17/2026-12-17"
PATH = "/v1/features/name:shelf-17%2F2026-12-17"
ARRAY = np.linspace(-1, 1, 24, dtype=np.float32).reshape(3, 8)
MINE: Any = {"encoder": "mine", "version": "1"}


@pytest.fixture
def file() -> bytes:
    written = io.BytesIO()
    np.save(written, ARRAY)
    return written.getvalue()


async def test_every_endpoint_accepts_a_name(client: Client, file: bytes) -> None:
    put = await client.put(PATH, data=file, params=MINE)
    assert (put.status, (await put.json())["digest"]) == (201, format_digest(parse_digest(NAME)))
    assert (await client.get(PATH, params=MINE)).status == 200
    assert (await client.get(put.headers["Location"])).status == 200
    assert (await client.head(PATH, params=MINE)).status == 200
    batch = await (await client.post("/v1/features:batchGet", json={"digests": [NAME, "name:b"]}, params=MINE)).read()
    head = json.loads(batch[8 : 8 + int.from_bytes(batch[:8], "little")])
    assert NAME in head
    assert json.loads(head["__metadata__"]["missing"]) == ["name:b"]
    assert (await client.delete(PATH, params=MINE)).status == 204
    missed = await client.get(PATH, params=MINE)
    assert (missed.status, (await missed.json())["detail"]) == (404, f"no node holds features of {NAME} by mine@1")


async def test_a_slash_must_be_written_as_2f(client: Client) -> None:
    response = await client.get("/v1/features/name:shelf-17/2026-12-17")
    assert (response.status, "write each / of a name as %2F" in (await response.json())["detail"]) == (400, True)


async def test_name_in_a_namespace_requires_the_secret(client: Client, file: bytes) -> None:
    ours = {"EdgeCache-Namespace": "the-secret-of-camera-1"}
    assert (await client.put(PATH, data=file, params=MINE, headers=ours)).status == 201
    assert (await client.get(PATH, params=MINE, headers=ours)).status == 200
    assert (await client.get(PATH, params=MINE)).status == 404


async def test_client_accepts_a_name(node: LocalNode, connect: Connect) -> None:
    cache = await connect(node)
    await cache.put(NAME, ARRAY, **MINE)
    fetched = await cache.get(NAME, **MINE)
    assert fetched is not None
    assert fetched.key.digest == parse_digest(NAME)
    assert list(await cache.get_many([NAME, "name:b"], **MINE)) == [NAME]
    assert await cache.has(NAME, **MINE)
    assert await cache.forget(NAME)
    with pytest.raises(InvalidValue, match="expected 1 to 200 printable"):
        await cache.get("name:")


async def test_encoded_features_can_be_stored_under_a_name(node: LocalNode, connect: Connect) -> None:
    cache = await connect(node)
    encoded = await cache.encode(b"a photograph")
    await cache.put(NAME, encoded)
    named = await cache.get(NAME)
    assert named is not None
    assert named.key.encoder == encoded.key.encoder
    assert named.fidelity == pytest.approx(encoded.fidelity, abs=1e-5)
    assert np.allclose(named.array, encoded.array, atol=1e-6)
    assert (await cache.similar(b"another")).compared == 1  # Neither names nor queries are searchable.


async def test_putting_features_again_preserves_metadata_and_encoder(node: LocalNode, connect: Connect) -> None:
    cache = await connect(node)
    await cache.put("name:a", ARRAY, **MINE, note={"grid": [1, 2]})
    encoded = await cache.get("name:a", **MINE)
    await cache.put("name:b", encoded)
    await cache.put("name:c", encoded, note={"grid": "another"}, encoder="other", version="2")
    b, c = await cache.get("name:b", **MINE), await cache.get("name:c", encoder="other", version="2")
    assert b is not None
    assert c is not None
    assert (b.note["grid"].tolist(), c.note["grid"]) == ([1, 2], "another")
    own = await connect(node, encode=lambda image: ARRAY)
    assert await own.put("name:d", await own.encode(b"a photograph")) == 1
    assert await own.get("name:d") is not None


async def test_cli_accepts_a_name(run: Run, tmp_path: Path, file: bytes) -> None:
    features = tmp_path / "mine.npy"
    features.write_bytes(file)
    mine = ("--encoder", "mine", "--version", "1")
    assert (await run("put", "--features", str(features), *mine, NAME))[0] == 0
    photo = "name:a b/photo.jpg"
    assert await run("has", NAME, photo, *mine) == (1, f"{NAME}  yes  memory of camera-1 by mine@1\n{photo}  no\n", "")
    assert (await run("get", NAME, "-o", str(tmp_path / "got.npy"), *mine))[0] == 0
    assert np.load(tmp_path / "got.npy").shape == (3, 8)
    status, _, errors = await run("get", "name:", *mine)
    assert (status, "expected 1 to 200 printable" in errors) == (2, True)
    assert (await run("put", "--features", str(features), *mine, "name:"))[0] == 2
    assert (await run("rm", NAME))[:2] == (0, f"{NAME}  forgotten\n")


async def test_cli_assigns_a_name(run: Run, tmp_path: Path) -> None:
    photo = tmp_path / "photo.jpg"
    photo.write_bytes(b"a photograph")
    status, output, _ = await run("put", str(photo), "--name", "shelf-17/2026-12-17")
    assert (status, output.splitlines()[-1]) == (0, f"{NAME}  stored on 1 node(s)")
    assert (await run("has", NAME))[0] == 0
    assert json.loads((await run("put", str(photo), "--name", NAME, "--json"))[1])[0]["name"] == NAME
    assert (await run("put", str(photo), str(photo), "--name", "a"))[0] == 2
    assert (await run("put", str(photo), "--name", " a"))[0] == 2
