"""Tests for resolving encoder names, versions and fingerprints over HTTP."""

from __future__ import annotations

import io
import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import UNNAMED, EncoderIdentity, FeatureKey, digest_of
from numpy.typing import NDArray

from tests.cluster import LocalNode
from tests.fakes import OWN

if TYPE_CHECKING:
    from tests.fixtures import Connect, Serve

    Client = Any  # aiohttp's TestClient
    Response = Any  # aiohttp's ClientResponse

PHOTO = b"\xff\xd8\xff a photograph"
DIGEST = digest_of(PHOTO)
URL = f"/v1/features/{DIGEST.hex()}"
OTHER = "ab" * 32
ARRAY = np.linspace(-1, 1, 24, dtype=np.float32).reshape(3, 8)
TUNED, AGAIN = EncoderIdentity("vit", "local", b"a" * 32), EncoderIdentity("vit", "local", b"b" * 32)


def npy(array: NDArray[Any]) -> bytes:
    file = io.BytesIO()
    np.save(file, array)
    return file.getvalue()


def stored(encoder: EncoderIdentity, scale: float = 1.0) -> payloads.Payload:
    return payloads.encode(scale * ARRAY, FeatureKey(DIGEST, encoder))


def status_and_encoder(response: Response) -> tuple[int, str | None]:
    return response.status, response.headers.get("EdgeCache-Encoder")


async def detail(response: Response, status: int) -> str:
    assert response.status == status
    return str((await response.json())["detail"])


# -- without a name -----------------------------------------------------------------------------------------------


async def test_unnamed_features_never_count_as_the_nodes_own(client: Client, node: LocalNode) -> None:
    node.versions.registry.set_local(OWN, (4, 8))
    for shape in ((4, 8), (1, 768)):  # The shape of the node's own encoder, and a different one.
        put = await client.put(URL, data=npy(np.ones(shape, np.float32)), params={"encoder": UNNAMED})
        assert status_and_encoder(put) == (201, "unnamed@1")
        for method in ("GET", "HEAD"):
            assert status_and_encoder(await client.request(method, URL)) == (200, "unnamed@1")
    assert (await client.get(URL, params={"encoder": OWN.name})).status == 404
    assert status_and_encoder(await client.post("/v1/features", data=PHOTO)) == (200, "edgecache/tiny@1")
    assert node.encoder.images == [PHOTO]
    for method in ("GET", "HEAD"):
        assert status_and_encoder(await client.request(method, URL)) == (200, "edgecache/tiny@1")
    assert "unnamed" in await detail(await client.post("/v1/features", data=PHOTO, params={"encoder": UNNAMED}), 400)


async def test_a_version_without_a_name_selects_unnamed_features(bare_node: LocalNode, serve: Serve) -> None:
    client = await serve(bare_node)
    put = await client.put(URL, data=npy(ARRAY), params={"version": "7"})
    assert status_and_encoder(put) == (201, "unnamed@7")
    assert status_and_encoder(await client.get(put.headers["Location"])) == (200, "unnamed@7")
    for params in ({}, {"version": "7"}):
        assert status_and_encoder(await client.get(URL, params=params)) == (200, "unnamed@7")
    assert (await client.get(URL, params={"version": "8"})).status == 404
    assert (await client.delete(URL, params={"version": "7"})).status == 204
    assert (await client.get(URL)).status == 404


async def test_a_node_without_an_encoder_returns_unnamed_features(bare_node: LocalNode, serve: Serve) -> None:
    client = await serve(bare_node)
    assert (await client.put(URL, data=npy(ARRAY))).status == 201
    assert status_and_encoder(await client.get(URL)) == (200, "unnamed@1")
    assert (await client.post("/v1/features", data=PHOTO)).status == 503
    for name in ("mine", "yours"):
        await client.put(f"/v1/features/{OTHER}", data=npy(ARRAY), params={"encoder": name})
        assert status_and_encoder(await client.get(URL)) == (200, "unnamed@1")
    assert "mine, yours" in await detail(await client.get(f"/v1/features/{'cd' * 32}"), 404)


async def test_users_encoders_do_not_change_requests_without_a_name(bare_node: LocalNode, serve: Serve) -> None:
    client = await serve(bare_node)
    bare_node.versions.registry.register(OWN)  # another node runs it
    bare_node.store.put(stored(OWN))
    for name in ("mine", "yours"):
        await client.put(URL, data=npy(ARRAY), params={"encoder": name})
        for method in ("GET", "HEAD"):
            assert status_and_encoder(await client.request(method, URL)) == (200, "edgecache/tiny@1")
        assert status_and_encoder(await client.post("/v1/features", data=PHOTO)) == (200, "edgecache/tiny@1")
        many = await client.post("/v1/features:batchGet", json={"digests": [DIGEST.hex()]})
        assert status_and_encoder(many) == (200, "edgecache/tiny@1")
        assert "edgecache/tiny@1" in await detail(await client.get(f"/v1/features/{'cd' * 32}"), 404)


async def test_a_batch_without_a_name_lists_the_encoder_of_each_tensor(client: Client) -> None:
    await client.put(f"/v1/features/{OTHER}", data=npy(ARRAY), params={"encoder": UNNAMED})
    only = await client.post("/v1/features:batchGet", json={"digests": [OTHER]})
    assert status_and_encoder(only) == (200, "unnamed@1")
    await client.post("/v1/features", data=PHOTO)
    response = await client.post("/v1/features:batchGet", json={"digests": [OTHER, DIGEST.hex(), "00" * 32]})
    assert status_and_encoder(response) == (200, "edgecache/tiny@1, unnamed@1")
    message, tensors = read(await response.read())
    assert json.loads(message["encoders"]) == {OTHER: "unnamed@1", DIGEST.hex(): "edgecache/tiny@1"}
    assert json.loads(message["missing"]) == ["00" * 32]
    assert np.allclose(tensors[OTHER], ARRAY, atol=0.01)
    named = await client.post("/v1/features:batchGet", json={"digests": [OTHER]}, params={"encoder": OWN.name})
    assert read(await named.read())[1] == {}


async def test_python_client_resolves_encoders_like_http(node: LocalNode, connect: Connect) -> None:
    cache = await connect(node)
    await cache.put(OTHER, ARRAY, encoder=UNNAMED)
    await cache.encode(PHOTO)
    found = await cache.get_many([OTHER, DIGEST.hex()])
    assert {digest: str(features.key.encoder) for digest, features in found.items()} == {
        OTHER: "unnamed@1",
        DIGEST.hex(): "edgecache/tiny@1",
    }


def read(body: bytes) -> tuple[dict[str, str], dict[str, NDArray[np.float32]]]:
    from safetensors.numpy import load

    header = json.loads(body[8 : 8 + int.from_bytes(body[:8], "little")])
    return header["__metadata__"], load(body)


# -- a name alone -------------------------------------------------------------------------------------------------


async def test_a_name_without_a_version_is_enough(client: Client) -> None:
    put = {"data": npy(ARRAY), "params": {"encoder": "mine"}}
    assert (await client.get(URL, params={"encoder": "mine"})).status == 404
    assert status_and_encoder(await client.put(URL, **put)) == (201, "mine@1")
    assert status_and_encoder(await client.put(URL, **put)) == (201, "mine@1")
    assert status_and_encoder(await client.get(URL, params={"encoder": "mine"})) == (200, "mine@1")
    await client.put(URL, data=npy(ARRAY), params={"encoder": "mine", "version": "2"})
    assert "1, 2" in await detail(await client.put(URL, **put), 400)
    assert "1, 2" in await detail(await client.get(URL, params={"encoder": "mine"}), 400)


async def test_unknown_declared_encoder_is_found_by_name_and_version(cluster, client: Client, node: LocalNode) -> None:
    payload = stored(EncoderIdentity.declared("mine", "7"))
    (await cluster.add_peer(node)).store.put(payload)
    assert status_and_encoder(await client.get(URL, params={"encoder": "mine", "version": "7"})) == (200, "mine@7")
    message = await detail(await client.get(URL, params={"encoder": "mine", "version": "8"}), 404)
    assert "mine@8" in message
    assert "it knows edgecache/tiny@1" in message


# -- dimensions ---------------------------------------------------------------------------------------------------


async def test_dimension_mismatch_is_rejected_with_a_hint(cluster, serve: Serve) -> None:
    client = await serve(await cluster.start(strict_width=True))
    mine = {"encoder": "mine", "version": "1"}
    assert (await client.put(URL, data=npy(np.ones((1, 512))), params=mine)).status == 201
    message = await detail(await client.put(f"/v1/features/{OTHER}", data=npy(np.ones((2, 768))), params=mine), 409)
    assert all(word in message for word in ("mine@1", "512", "768", "another version"))
    assert (await client.put(URL, data=npy(np.ones((9, 512))), params=mine)).status == 201
    assert (await client.put(URL, data=npy(np.ones((1, 768))), params=mine | {"version": "2"})).status == 201


# -- encoders that share a name and version -----------------------------------------------------------------------


async def test_two_fine_tunes_of_one_name_are_shown_with_their_fingerprints(bare_node: LocalNode, serve: Serve) -> None:
    client = await serve(bare_node)
    for scale, encoder in enumerate((TUNED, AGAIN), start=1):
        bare_node.versions.registry.register(encoder)
        bare_node.store.put(stored(encoder, scale))
    message = await detail(await client.get(URL, params={"encoder": "vit"}), 400)
    for scale, version in enumerate(("local~61616161", "local~62626262"), start=1):
        assert f"version={version}" in message
        response = await client.get(f"{URL}?encoder=vit&version={version}")  # Unescaped, as a user types it.
        assert status_and_encoder(response) == (200, f"vit@{version}")
        assert np.allclose(np.load(io.BytesIO(await response.read())), scale * ARRAY, atol=0.05)
        put = await client.put(URL, data=npy(scale * ARRAY), params={"encoder": "vit", "version": version})
        assert (await put.json())["version"] == version
        assert status_and_encoder(await client.get(put.headers["Location"])) == (200, f"vit@{version}")
    assert "version=local~61616161" in await detail(
        await client.put(URL, data=npy(ARRAY), params={"encoder": "vit"}), 400
    )
    assert len(bare_node.store.memory) == 2


async def test_the_python_client_names_a_fine_tune_as_the_node_does(bare_node: LocalNode, connect: Connect) -> None:
    for scale, encoder in enumerate((TUNED, AGAIN), start=1):
        bare_node.versions.registry.register(encoder)
        bare_node.store.put(stored(encoder, scale))
    cache = await connect(bare_node, encoder="vit")
    found = await cache.get(DIGEST, version="local~62626262")
    assert found is not None
    assert found.key.encoder == AGAIN
    assert np.allclose(found.array, 2 * ARRAY, atol=0.05)
    assert await cache.get_many([DIGEST], version="local~61616161")


async def test_payload_with_different_weights_requires_its_fingerprint(client: Client, node: LocalNode) -> None:
    node.versions.registry.register(TUNED)
    body = bytes(stored(AGAIN).data)
    message = await detail(await client.put(URL, data=body, params={"encoder": "vit", "version": "local"}), 422)
    assert "version=local~62626262" in message
    named = {"encoder": "vit", "version": "local~62626262"}
    assert status_and_encoder(await client.put(URL, data=body, params=named)) == (201, "vit@local~62626262")
    assert status_and_encoder(await client.get(URL, params=named)) == (200, "vit@local~62626262")
    assert (await client.put(URL, data=bytes(stored(TUNED).data), params=named)).status == 422


@pytest.mark.parametrize("digits", ["6161616", "61616161" * 9, "g" * 8])
async def test_non_fingerprint_suffix_is_part_of_the_version(client: Client, node: LocalNode, digits: str) -> None:
    node.versions.registry.register(TUNED)
    response = await client.get(URL, params={"encoder": "vit", "version": f"local~{digits}"})
    assert response.status == (404 if len(digits) < 64 else 400)


async def test_delete_under_an_unknown_name_records_a_tombstone(client: Client, node: LocalNode) -> None:
    assert (await client.delete(URL, params={"encoder": "elsewhere"})).status == 404
    assert not node.order.allows(stored(EncoderIdentity.declared("elsewhere", "1")))
    assert node.order.allows(stored(EncoderIdentity.declared("another", "1")))
