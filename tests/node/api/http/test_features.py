"""Tests for the endpoints that read, store and delete features."""

from __future__ import annotations

import io
import json
import socket
import struct
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import pytest
from edgecache.node.lookup.access_log import AccessLog
from edgecache.protocol import payload as payloads
from edgecache.protocol.conversion import Conversion
from edgecache.protocol.errors import ImageTooLarge, UndecodableImage, UnsupportedImage
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of, format_digest
from numpy.typing import NDArray

from tests.cluster import LocalNode
from tests.fakes import OWN, FakeEncoder, FakeTier, features_of
from tests.tables import for_each

from .helpers import npy

if TYPE_CHECKING:
    from tests.fixtures import Serve

    Client = Any  # aiohttp's TestClient
    Response = Any  # aiohttp's ClientResponse

PHOTO = b"\xff\xd8\xff a photograph"
DIGEST = digest_of(PHOTO)
URL = f"/v1/features/{DIGEST.hex()}"
MINE = EncoderIdentity.declared("mine", "1")
ARRAY = np.linspace(-1, 1, 24, dtype=np.float32).reshape(3, 8)


def stored(array: NDArray[np.float32] = ARRAY, encoder: EncoderIdentity = MINE) -> payloads.Payload:
    return payloads.encode(array, FeatureKey(DIGEST, encoder))


async def test_an_image_is_encoded_once_and_then_found_by_its_digest(client: Client, node: LocalNode) -> None:
    encoded = await client.post("/v1/features", data=PHOTO)
    again = await client.post("/v1/features", data=PHOTO)
    fetched = await client.get(URL)
    assert [response.headers["EdgeCache-Source"] for response in (encoded, again, fetched)] == [
        "encoder",
        "memory",
        "memory",
    ]
    assert await encoded.read() == await again.read() == await fetched.read()
    assert node.encoder.images == [PHOTO]
    array = np.load(io.BytesIO(await fetched.read()))
    assert (array.dtype, array.shape, array.flags.c_contiguous) == (np.float32, (4, 8), True)


async def test_response_names_encoder_and_source(client: Client, node: LocalNode) -> None:
    await client.post("/v1/features", data=PHOTO)
    headers = (await client.get(URL)).headers
    assert headers["Content-Type"] == "application/x-npy"
    assert headers["EdgeCache-Digest"] == format_digest(DIGEST)
    assert headers["EdgeCache-Encoder"] == "edgecache/tiny@1"
    assert headers["EdgeCache-Node"] == "camera-1"
    assert headers["EdgeCache-Codec"] == "int8"
    assert 0.99 < float(headers["EdgeCache-Fidelity"]) <= 1
    assert headers["Server-Timing"].startswith('lookup;desc="memory";dur=')
    assert headers["ETag"].startswith('"')
    assert headers["Cache-Control"] == "private, no-cache"


async def test_small_hit_is_sent_with_its_headers_in_one_write(client: Client, monkeypatch) -> None:
    await client.post("/v1/features", data=PHOTO)
    sent, send = [], socket.socket.send
    monkeypatch.setattr(socket.socket, "send", lambda sock, data: sent.append(bytes(data)) or send(sock, data))
    body = await (await client.get(URL)).read()
    assert [data.endswith(body) for data in sent if data.startswith(b"HTTP/1.1 200")] == [True]


@pytest.mark.parametrize("spelling", [DIGEST.hex(), DIGEST.hex().upper(), f"sha256:{DIGEST.hex()}"])
async def test_a_digest_may_be_in_the_form_of_sha256sum(client: Client, spelling: str) -> None:
    await client.post("/v1/features", data=PHOTO)
    assert (await client.get(f"/v1/features/{spelling}")).status == 200


@pytest.mark.parametrize(
    ("accept", "expected"),
    [
        (None, "application/x-npy"),
        ("*/*", "application/x-npy"),
        ("application/*;q=0.2", "application/x-npy"),
        ("application/vnd.safetensors", "application/vnd.safetensors"),
        ("Application/VND.safetensors; q=1.0", "application/vnd.safetensors"),
        ("application/x-npy;q=0.1, application/vnd.edgecache.payload", "application/vnd.edgecache.payload"),
        ("application/x-npy;q=0, */*;q=0.5", "application/vnd.safetensors"),
        ("text/html, application/vnd.safetensors;q=0.9, */*;q=0.8", "application/vnd.safetensors"),
    ],
)
async def test_the_media_type_is_the_one_that_accept_prefers(client: Client, accept: str | None, expected: str) -> None:
    headers = {} if accept is None else {"Accept": accept}
    response = await client.post("/v1/features", data=PHOTO, headers=headers)
    assert (response.status, response.headers["Content-Type"]) == (200, expected)


@for_each("accept", ["text/html", "application/x-npy;q=0", "*/*;q=0", "image/*", "application/x-npy;q=x"])
async def test_without_an_acceptable_media_type_it_is_406(client: Client, accept: str) -> None:
    response = await client.post("/v1/features", data=PHOTO, headers={"Accept": accept})
    assert response.status == 406
    assert "application/x-npy" in (await response.json())["detail"]


async def test_every_media_type_contains_the_same_array(client: Client) -> None:
    from safetensors.numpy import load

    encoded = await client.post("/v1/features", data=PHOTO)
    array = np.load(io.BytesIO(await encoded.read()))
    tensors = await client.get(URL, headers={"Accept": "application/vnd.safetensors"})
    payload = await client.get(URL, headers={"Accept": "application/vnd.edgecache.payload"})
    assert np.array_equal(load(await tensors.read())["features"], array)
    assert np.array_equal(payloads.parse(await payload.read()).array(), array)
    assert len({response.headers["ETag"] for response in (encoded, tensors, payload)}) == 3


async def test_matching_etag_returns_304(client: Client) -> None:
    tag = (await client.post("/v1/features", data=PHOTO)).headers["ETag"]
    for known in (tag, f"W/{tag}", f'"other", {tag}', "*"):
        response = await client.get(URL, headers={"If-None-Match": known})
        assert (response.status, response.headers["ETag"], await response.read()) == (304, tag, b"")
    assert (await client.get(URL, headers=[("If-None-Match", '"other"'), ("If-None-Match", tag)])).status == 304
    assert (await client.get(URL, headers={"If-None-Match": '"other"'})).status == 200
    other_form = {"If-None-Match": tag, "Accept": "application/vnd.safetensors"}
    assert (await client.get(URL, headers=other_form)).status == 200


async def test_features_from_a_peer_name_that_peer(cluster, client: Client, node: LocalNode) -> None:
    payload = stored(features_of(PHOTO), OWN)
    (await cluster.add_peer(node, "kitchen")).store.put(payload)
    response = await client.get(URL)
    assert (response.headers["EdgeCache-Source"], response.headers["EdgeCache-Node"]) == ("peer", "kitchen")


async def test_source_local_skips_peers(cluster, client: Client, node: LocalNode) -> None:
    payload = stored(features_of(PHOTO), OWN)
    (await cluster.add_peer(node, "kitchen")).store.put(payload)
    assert (await client.get(URL, params={"source": "local"})).status == 404
    assert (await client.get(URL, params={"source": "cluster"})).status == 200


async def test_min_fidelity_skips_a_low_fidelity_replica(client: Client, node: LocalNode) -> None:
    await client.post("/v1/features", data=PHOTO)
    for method in ("GET", "HEAD"):
        missed = await client.request(method, URL, params={"min_fidelity": "1"})
        assert missed.status == 404
        assert method == "HEAD" or "fidelity of at least 1" in await missed.text()
        for coarser in ("0.9", ".9", "9e-1", str(0.00001)):  # which is 1e-05
            assert (await client.request(method, URL, params={"min_fidelity": coarser})).status == 200
    better = await client.post("/v1/features", data=PHOTO, params={"min_fidelity": "1"})
    assert (better.status, better.headers["EdgeCache-Codec"]) == (200, "float32")


async def test_head_finds_features_without_fetching_them(cluster, client: Client, node: LocalNode) -> None:
    assert (await client.head(URL)).status == 404
    await client.post("/v1/features", data=PHOTO)
    head, fetched = await client.head(URL), await client.get(URL)
    assert head.status == 200
    timing = 'lookup;desc="memory";dur='
    assert all(response.headers["Server-Timing"].startswith(timing) for response in (head, fetched))
    assert stable_headers(head) == stable_headers(fetched)
    assert (await client.head(URL, headers={"If-None-Match": fetched.headers["ETag"]})).status == 304
    payload = stored(features_of(PHOTO), OWN)
    node.local_writer.delete_unstamped([DIGEST])
    (await cluster.add_peer(node, "kitchen")).store.put(payload)
    head = await client.head(URL)
    assert len(node.store.memory) == 0
    fetched = await client.get(URL)
    assert head.headers["EdgeCache-Node"] == "kitchen"
    assert head.headers["Server-Timing"].startswith('lookup;desc="peer";dur=')
    payload_headers = {"Etag", "EdgeCache-Codec", "EdgeCache-Fidelity", "Content-Length"}
    assert stable_headers(head) == {
        name: value for name, value in stable_headers(fetched).items() if name not in payload_headers
    }


def stable_headers(response: Response) -> dict[str, str]:
    """Return the headers of `response` that do not change over time."""
    return {name: value for name, value in response.headers.items() if name not in ("Date", "Server-Timing")}


# -- put --------------------------------------------------------------------------------------------------------


def tensors(**arrays: NDArray[Any]) -> bytes:
    from safetensors.numpy import save

    data: bytes = save(arrays)
    return data


def bfloat16(array: NDArray[np.float32]) -> bytes:
    values = (array.view(np.uint32) >> 16).astype("<u2").tobytes()
    header = json.dumps(
        {"features": {"dtype": "BF16", "shape": array.shape, "data_offsets": [0, len(values)]}}
    ).encode()
    return struct.pack("<Q", len(header)) + header + values


EXACT = np.array([[1, -1, 1], [0.5, 0.5, -0.5]], np.float32)  # These are exact in INT8 and bfloat16.


@pytest.mark.slow
@pytest.mark.parametrize("declared", [True, False], ids=["declared", "sniffed"])
@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("application/x-npy", npy(EXACT)),
        ("application/x-npy", npy(EXACT.astype(np.float64))),
        ("application/x-npy", npy(EXACT.astype(np.float16))),
        ("application/x-npy", npy(EXACT.astype(">f4"))),
        ("application/x-npy", npy(np.asfortranarray(EXACT))),
        ("application/vnd.safetensors", tensors(features=EXACT)),
        ("application/vnd.safetensors", tensors(features=EXACT, other=ARRAY)),
        ("application/vnd.safetensors", tensors(anything=EXACT)),
        ("application/vnd.safetensors", tensors(features=EXACT.astype(np.float64))),
        ("application/vnd.safetensors", bfloat16(EXACT)),
        ("application/vnd.edgecache.payload", bytes(stored(EXACT).data)),
    ],
)
async def test_client_computed_features_can_be_stored(client: Client, kind: str, body: bytes, declared: bool) -> None:
    headers = {"Content-Type": kind if declared else "application/octet-stream"}
    query = {"encoder": "mine", "version": "1"}
    response = await client.put(URL, data=body, params=query, headers=headers)
    body = await response.json()
    assert response.status == 201
    assert (body["digest"], body["tokens"], body["dim"], body["copies"]) == (format_digest(DIGEST), 2, 3, 1)
    assert response.headers["EdgeCache-Encoder"] == "mine@1"
    assert response.headers["EdgeCache-Copies"] == "1"
    fetched = await client.get(response.headers["Location"])
    assert fetched.headers["EdgeCache-Encoder"] == "mine@1"
    assert np.array_equal(np.load(io.BytesIO(await fetched.read())), EXACT)


async def test_put_registers_its_encoder(bare_node: LocalNode, serve: Serve) -> None:
    client = await serve(bare_node)
    await client.put(URL, data=npy(EXACT), params={"encoder": "mine", "version": "1"})
    assert (await client.get(URL)).status == 200  # The node knows only this encoder.


async def test_a_put_waits_until_the_nodes_own_encoder_is_known(cluster, serve: Serve) -> None:
    client = await serve(await cluster.start(encoder=FakeEncoder(is_loaded=False)))
    response = await client.put(URL, data=npy(features_of(PHOTO)), params={"encoder": "edgecache/tiny", "version": "1"})
    assert response.status == 201
    assert (await client.get(URL)).status == 200


# -- delete -----------------------------------------------------------------------------------------------------


async def test_durable_waits_for_the_disk_or_gets_507(cluster, serve: Serve) -> None:
    disk = FakeTier()
    client = await serve(await cluster.start(disk=disk))
    query = "?encoder=mine&version=1&durable=true"
    assert (await client.put(URL + query, data=npy(ARRAY))).status == 201
    assert (await client.post("/v1/features?durable=true", data=PHOTO)).status == 200
    assert len(disk.entries) == 2
    disk.entries.clear()  # The entry is evicted from disk but remains in memory.
    assert (await client.post("/v1/features?durable=true", data=PHOTO)).status == 200
    assert len(disk.entries) == 1
    disk.is_durable = False
    for response in (
        await client.put(URL + query, data=npy(ARRAY)),
        await client.post("/v1/features?durable=true", data=PHOTO),
        await client.delete(URL + query),
    ):
        assert response.status == 507
        assert "disk" in (await response.json())["detail"]


@for_each("text", ["1", "yes", "", "True"])
async def test_durable_is_true_or_false(client: Client, text: str) -> None:
    response = await client.put(f"{URL}?encoder=mine&version=1&durable={text}", data=npy(ARRAY))
    assert response.status == 400
    assert "expected true or false" in (await response.json())["detail"]


async def test_reads_do_not_take_durable(client: Client) -> None:
    response = await client.get(f"{URL}?durable=true")
    assert response.status == 400
    assert "durable" in (await response.json())["detail"]


async def test_delete_applies_to_one_or_all_encoders(client: Client) -> None:
    await client.post("/v1/features", data=PHOTO)
    other = (await client.post("/v1/features", data=PHOTO + b"2")).headers["EdgeCache-Digest"]
    for name in ("mine", "yours"):
        await client.put(URL, data=npy(EXACT), params={"encoder": name, "version": "1"})
    one = await client.delete(URL, params={"encoder": "mine", "version": "1"})
    assert (one.status, await one.read()) == (204, b"")
    assert (await client.get(URL, params={"encoder": "mine"})).status == 404
    assert (await client.get(URL, params={"encoder": "yours"})).status == 200
    assert (await client.delete(URL)).status == 204
    assert (await client.get(URL)).status == 404
    assert (await client.delete(URL)).status == 404
    assert (await client.get(f"/v1/features/{other}")).status == 200


async def test_an_invalidation_outdates_other_versions(client: Client) -> None:
    await client.put(URL, data=npy(EXACT), params={"encoder": "mine", "version": "1"})
    kept = {"encoder": "mine", "version": "2"}, {"encoder": "yours", "version": "1"}
    for params in kept:
        await client.put(URL, data=npy(EXACT), params=params)
    response = await client.post("/v1/invalidations", json={"encoder": "mine", "version": "2"})
    assert await response.json() == {"encoder": "mine", "version": "2", "forgotten": 1}
    assert (await client.get(URL, params={"encoder": "mine", "version": "1"})).status == 409
    put = await client.put(URL, data=npy(EXACT), params={"encoder": "mine", "version": "1"})
    assert put.status == 409
    assert [(await client.get(URL, params=params)).status for params in kept] == [200, 200]


async def test_misspelled_encoder_gets_a_suggestion(client: Client) -> None:
    response = await client.post("/v1/invalidations", json={"encoder": "edgecache/tyni", "version": 2})
    assert (await response.json())["detail"].endswith("no encoder of that name; did you mean edgecache/tiny?")


async def test_numeric_version_is_treated_as_a_string(client: Client) -> None:
    response = await client.post("/v1/invalidations", json={"encoder": "mine", "version": 2})
    assert await response.json() == {"encoder": "mine", "version": "2", "forgotten": 0}


async def test_invalidation_defaults_to_the_current_version(client: Client) -> None:
    response = await client.post("/v1/invalidations", json={"encoder": "edgecache/tiny"})
    assert (await response.json())["version"] == "1"


async def test_invalidation_deletes_images_by_digest(client: Client) -> None:
    await client.post("/v1/features", data=PHOTO)
    other = (await client.post("/v1/features", data=PHOTO + b"2")).headers["EdgeCache-Digest"]
    response = await client.post("/v1/invalidations", json={"digests": [DIGEST.hex(), "00" * 32]})
    assert await response.json() == {"digests": 2, "forgotten": 1}
    assert (await client.get(URL)).status == 404
    assert (await client.get(f"/v1/features/{other}")).status == 200


# -- batches ----------------------------------------------------------------------------------------------------


async def test_a_batch_names_each_tensor_as_in_the_request(client: Client) -> None:
    from safetensors.numpy import load

    for image in (PHOTO, PHOTO + b"2"):
        await client.post("/v1/features", data=image)
    second = format_digest(digest_of(PHOTO + b"2"))
    requested = [DIGEST.hex().upper(), second, "00" * 32, DIGEST.hex().upper()]
    response = await client.post("/v1/features:batchGet", json={"digests": requested})
    body = await response.read()
    header = msgspec.json.decode(body[8 : 8 + int.from_bytes(body[:8], "little")])
    assert response.headers["Content-Type"] == "application/vnd.safetensors"
    assert set(load(body)) == {DIGEST.hex().upper(), second}
    assert json.loads(header["__metadata__"]["missing"]) == ["00" * 32]
    assert header["__metadata__"]["encoder"] == "edgecache/tiny@1"
    assert header[second]["dtype"] == "F32"


async def test_a_batch_of_payloads_contains_the_stored_bytes(client: Client) -> None:
    from safetensors.numpy import load

    await client.post("/v1/features", data=PHOTO)
    accept = {"Accept": "application/vnd.edgecache.payloads"}
    response = await client.post("/v1/features:batchGet", json={"digests": [DIGEST.hex()]}, headers=accept)
    (data,) = load(await response.read()).values()
    assert payloads.parse(data.tobytes()).key.digest == DIGEST


async def test_a_batch_of_missing_features_is_an_empty_file(client: Client) -> None:
    from safetensors.numpy import load

    response = await client.post("/v1/features:batchGet", json={"digests": ["00" * 32]})
    assert (response.status, load(await response.read())) == (200, {})


async def test_converted_features_name_their_original_encoder(cluster, serve: Serve) -> None:
    array = np.linspace(-1, 1, 32, dtype=np.float32).reshape(4, 8)
    old, width = EncoderIdentity(OWN.name, "0", bytes(32)), array.shape[1]
    weight, bias = 2 * np.eye(width, dtype=np.float32), np.zeros(width, np.float32)
    node = await cluster.start(conversions=[Conversion(old, OWN, weight, bias, 0.97, 0.99, 20)])
    node.store.put(stored(array, old))
    client = await serve(node)
    response = await client.get(URL)
    assert response.status == 200
    assert response.headers["EdgeCache-Converted-From"] == "edgecache/tiny@0"
    assert response.headers["EdgeCache-Encoder"] == "edgecache/tiny@1"
    assert 0.9 < float(response.headers["EdgeCache-Fidelity"]) <= 0.97
    assert np.allclose(np.load(io.BytesIO(await response.read())), 2 * array, atol=0.1)
    assert (await client.get(URL, params={"min_fidelity": "0.98"})).status == 404
    batch = await client.post("/v1/features:batchGet", json={"digests": [DIGEST.hex()]})
    assert b"missing" in await batch.read()
    assert (await (await client.get("/v1/stats")).json())["converted"] == 1
    encoded = await client.post("/v1/features", data=PHOTO, params={"min_fidelity": "0.98"})
    assert "EdgeCache-Converted-From" not in encoded.headers


async def test_access_log_records_each_access_once(cluster, serve: Serve, tmp_path: Path) -> None:
    path = tmp_path / "access.csv"
    log = AccessLog(path, "cam", lambda: 1.0)
    client = await serve(await cluster.start(access_log=log))
    other = "ab" * 32
    assert (await client.get(f"/v1/features/{digest_of(b'image').hex()}")).status == 404
    assert (await client.post("/v1/features", data=b"image")).status == 200  # This is the same access as the miss.
    await client.post("/v1/features:batchGet", json={"digests": [digest_of(b"image").hex(), other]})
    log.write()
    requested = [line.split(",")[2] for line in path.read_text().splitlines()[1:]]
    assert requested == [digest_of(b"image").hex()] * 2 + [other]


async def test_refused_input_is_not_counted_and_an_unknown_short_digest_is_one_miss(client, node) -> None:
    for error in (UnsupportedImage, UndecodableImage, ImageTooLarge):
        node.encoder.error = error("refused")
        assert (await client.post("/v1/features", data=b"1")).status in (413, 415, 422)
    assert (await client.head("/v1/features/deadbeef")).status == 404
    assert (await client.get("/v1/features/deadbeef/similar")).status == 404
    assert (node.stats.requests, node.stats.misses) == (0, 0)
    assert (await client.get("/v1/features/deadbeef")).status == 404
    assert (await client.post("/v1/embeddings", json={"input": "sha256:deadbeef"})).status == 404
    assert (node.stats.requests, node.stats.misses) == (2, 2)


async def test_name_that_has_hit_follows_its_next_version(client: Client, node: LocalNode) -> None:
    await client.put(URL, data=npy(ARRAY), params={"encoder": "mine", "version": "1"})
    for _ in range(2):
        assert (await client.get(URL, params={"encoder": "mine"})).headers["EdgeCache-Encoder"] == "mine@1"
    node.versions.table.make_current("mine", "2")
    await client.put(URL, data=npy(-ARRAY), params={"encoder": "mine", "version": "2"})
    assert (await client.get(URL, params={"encoder": "mine"})).headers["EdgeCache-Encoder"] == "mine@2"
