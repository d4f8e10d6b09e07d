"""Tests for oversized, slow and malformed request bodies."""

from __future__ import annotations

import asyncio
import json
import pickle
import struct
import tracemalloc
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import DeadlyImage, ImageTooLarge, UndecodableImage, UnsupportedImage
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

from tests.tables import for_each

from .helpers import ARRAY, DIGEST, MINE, PHOTO, URL, npy, problem, raw

if TYPE_CHECKING:
    from tests.cluster import LocalNode
    from tests.fixtures import Serve

    Client = Any  # aiohttp's TestClient

# -- 413 --------------------------------------------------------------------------------------------------------


async def test_oversized_content_length_is_rejected_before_reading(client: Client) -> None:
    request = b"POST /v1/features HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2147483648\r\n\r\n"
    assert (await raw(client, request)).startswith(b"HTTP/1.1 413 ")


@for_each(
    ("query", "headers", "status"),
    [
        ("", "Content-Length: 2147483648", b"413"),
        ("?encoders=mine", "Content-Length: 10", b"400"),
        ("", "Content-Length: 10\r\nContent-Type: application/pdf", b"415"),
        ("", "Content-Length: 10\r\nOrigin: http://evil.example", b"403"),
        ("", "Content-Length: 10", b"100"),
    ],
)
async def test_expect_100_continue_refuses_a_body_before_it_is_sent(
    client: Client, query: str, headers: str, status: bytes
) -> None:
    request = f"POST /v1/features{query} HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\n{headers}\r\n\r\n"
    response = await raw(client, request.encode())
    assert response.startswith(b"HTTP/1.1 " + status)
    # The body was not sent, so the next request on this connection would be mistaken for it.
    assert (b"\r\nConnection: close\r\n" in response) == (status != b"100")


async def test_a_chunked_body_over_the_limit_leaves_memory_flat(
    node: LocalNode, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgecache.node.api.http.server.SHUTDOWN_TIMEOUT_S", 0.05)  # The body never completes.
    limit = 1 << 20
    client = await serve(node, body_bytes_max=limit)

    async def endless() -> Any:
        for _ in range(64):
            yield bytes(limit)

    tracemalloc.start()
    try:
        response = await client.post("/v1/features", data=endless())
        assert str(limit) in await problem(response, 413)
        assert tracemalloc.get_traced_memory()[1] < 16 * limit
    finally:
        tracemalloc.stop()
    assert node.encoder.images == []


async def test_json_may_begin_with_a_byte_order_mark(client: Client) -> None:
    body = b'\xef\xbb\xbf{"digests": ["%s"]}' % DIGEST.hex().encode()
    assert (await client.post("/v1/features:batchGet", data=body)).status == 200


@pytest.mark.parametrize("path", ["/v1/features:batchGet", "/v1/invalidations"])
async def test_json_bodies_have_a_separate_size_limit(client: Client, path: str) -> None:
    response = await client.post(path, data=b" " * 300_000, headers={"Content-Type": "application/json"})
    assert "262144" in await problem(response, 413)


async def test_oversized_batch_error_states_the_limit(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgecache.node.api.http.responses.BATCH_BYTES_MAX", 127)
    await client.post("/v1/features", data=PHOTO)  # 4 × 8 float32 are 128 bytes
    response = await client.post("/v1/features:batchGet", json={"digests": [DIGEST.hex()]})
    assert "the limit is 127" in await problem(response, 413)


async def test_exhausted_body_budget_returns_429_with_retry_after(
    node: LocalNode, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgecache.node.api.http.request_memory.RESERVE_TIMEOUT_S", 0.01)
    client = await serve(node, body_bytes_max=len(PHOTO), bodies_bytes_max=len(PHOTO))
    node.encoder.gate.clear()
    first = asyncio.create_task(client.post("/v1/features", data=PHOTO))
    await node.encoder.called.wait()
    second = await client.post("/v1/features", data=PHOTO)
    assert second.headers["Retry-After"] == "1"
    assert f"Cannot buffer {len(PHOTO)} bytes: other requests use {len(PHOTO)}" in await problem(second, 429)
    node.encoder.gate.set()
    assert (await first).status == 200


# -- 408, 415, 422 ----------------------------------------------------------------------------------------------


async def test_a_body_that_does_not_arrive_is_408(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgecache.node.api.http.transfers.BODY_TIMEOUT_S", 0.01)
    request = b"POST /v1/features HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\nx"
    assert (await raw(client, request)).startswith(b"HTTP/1.1 408 ")


@for_each("body", [b"zz\r\n", b"ffffffffffffffffff\r\n", b"-1\r\n"])
async def test_malformed_chunks_are_400(client: Client, body: bytes) -> None:
    head = b"POST /v1/features HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
    assert b" 400 " in await raw(client, head + body)


@for_each(
    "kind",
    [
        "text/plain",
        "application/json",
        "application/pdf",
        "image/svg+xml",
        "multipart/form-data; boundary=x",
        "???",
    ],
)
async def test_non_image_media_type_returns_415(client: Client, kind: str) -> None:
    await problem(await client.post("/v1/features", data=PHOTO, headers={"Content-Type": kind}), 415)


@pytest.mark.parametrize(
    "kind",
    ["image/jpeg", "IMAGE/PNG; q=1", "image/heic", "image/gif", "image/pjpeg", "image/*", "binary/octet-stream",
     "application/octet-stream", "application/x-www-form-urlencoded"],
)  # fmt: skip
async def test_image_format_is_detected_from_content(client: Client, kind: str) -> None:
    assert (await client.post("/v1/features", data=PHOTO, headers={"Content-Type": kind})).status == 200


@for_each("image", [b"%PDF-1.7", b"\0\0\0\x0cJXL ", b"8BPS", b"<svg>"])
async def test_an_unsupported_image_format_is_415_before_any_lookup(
    client: Client, node: LocalNode, image: bytes
) -> None:
    await problem(await client.post("/v1/features", data=image), 415)
    assert (node.encoder.images, node.stats.requests) == ([], 0)


async def test_empty_body_is_rejected(client: Client) -> None:
    await problem(await client.post("/v1/features", data=b""), 422)


@pytest.mark.parametrize("path", ["/v1/features:batchGet", "/v1/invalidations", "/v1/embeddings"])
async def test_json_route_returns_415_for_another_media_type(client, path):
    response = await client.post(path, data=b"{}", headers={"Content-Type": "image/png"})
    assert response.status == 415
    assert "'image/png': expected application/json" in await response.text()


async def test_a_compressed_body_is_415(client: Client) -> None:
    response = await client.post("/v1/features", data=PHOTO, headers={"Content-Encoding": "gzip"})
    await problem(response, 415)


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (UnsupportedImage("GIF"), 415),
        (UndecodableImage("cut off"), 422),
        (DeadlyImage("ends it"), 422),
        (ImageTooLarge("pixels"), 413),
    ],
)
async def test_response_includes_the_encoders_image_error(
    client: Client, node: LocalNode, error: Exception, status: int
) -> None:
    node.encoder.error = error
    assert await problem(await client.post("/v1/features", data=PHOTO), status) == str(error)


def npy_of(header: str, values: bytes = b"") -> bytes:
    text = header.encode("latin-1")
    return b"\x93NUMPY\x01\x00" + struct.pack("<H", len(text)) + text + values


HOSTILE_NPY = {
    "pickle": npy(np.array([{"a": 1}, None], dtype=object)),
    "bare pickle": pickle.dumps([1, 2]),
    "object type": npy_of("{'descr': '|O', 'fortran_order': False, 'shape': (1, 1), }", b"cos\nsystem\n(S'true'\ntR."),
    "structured type": npy_of("{'descr': [('a', '<f4')], 'fortran_order': False, 'shape': (1, 1), }", bytes(4)),
    "large integers": npy(np.full((2, 2), 2**40, np.int64)),
    "bomb": npy_of("{'descr': '<f4', 'fortran_order': False, 'shape': (50000, 50000), }", bytes(16)),
    "overflow": npy_of("{'descr': '<f4', 'fortran_order': False, 'shape': (4294967296, 4294967296), }"),
    "negative": npy_of("{'descr': '<f4', 'fortran_order': False, 'shape': (-1, -4), }", bytes(16)),
    "true": npy_of("{'descr': '<f4', 'fortran_order': False, 'shape': (True, 4), }", bytes(16)),
    "endless number": npy_of("{'descr': '<f4', 'fortran_order': False, 'shape': (0x" + "f" * 4000 + ", 1), }"),
    "many axes": npy_of("{'descr': '<f4', 'fortran_order': False, 'shape': (" + "1, " * 64 + "), }", bytes(4)),
    "call": npy_of("{'descr': __import__('os').system('true'), 'fortran_order': False, 'shape': (1, 1), }", bytes(4)),
    "deep": npy_of("(" * 4000),
    "signs": npy_of("-" * 4000),
    "long header": npy_of(" " * 60_000),
    "header cut": npy(ARRAY)[:40],
    "only magic": b"\x93NUMPY",
    "version 9": b"\x93NUMPY\x09\x00" + npy(ARRAY)[8:],
    "values cut": npy(ARRAY)[:-1],
    "values too many": npy(ARRAY) + b"\0",
    "no dimensions": npy(np.float32(1)),
    "a batch of two images": npy(np.ones((2, 2, 3), np.float32)),
    "four dimensions": npy(np.ones((1, 1, 2, 3), np.float32)),
    "empty": npy(np.ones((0, 8), np.float32)),
    "nan": npy(np.full((2, 2), np.nan, np.float32)),
    "infinity in float64": npy(np.full((2, 2), 1e300)),
    "no bytes": b"",
}


@pytest.mark.slow
@for_each("name", HOSTILE_NPY)
@for_each("kind", ["application/x-npy", "application/octet-stream"])
async def test_a_hostile_npy_is_422(client: Client, node: LocalNode, kind: str, name: str) -> None:
    response = await client.put(URL, data=HOSTILE_NPY[name], params=MINE, headers={"Content-Type": kind})
    await problem(response, 422)
    assert len(node.store.memory) == 0


def safetensors_of(header: object, values: bytes = b"") -> bytes:
    text = json.dumps(header).encode()
    return struct.pack("<Q", len(text)) + text + values


def tensor(dtype: str, shape: list[int], nbytes: int) -> dict[str, Any]:
    return {"dtype": dtype, "shape": shape, "data_offsets": [0, nbytes]}


HOSTILE_SAFETENSORS = {
    "header of 4 EiB": struct.pack("<Q", 2**62) + b"{}",
    "header of 100 MB": struct.pack("<Q", 100_000_000) + b"{}",
    "cut": safetensors_of({"features": tensor("F32", [1, 4], 16)}, bytes(15)),
    "bomb": safetensors_of({"features": tensor("F32", [2**32, 2**32], 16)}, bytes(16)),
    "8-bit floats": safetensors_of({"features": tensor("F8_E4M3", [1, 4], 4)}, bytes(4)),
    "two": safetensors_of({"a": tensor("F32", [0], 0), "b": tensor("F32", [0], 0)}),
    "none": safetensors_of({}),
    "no json": struct.pack("<Q", 8) + b"{nojson}",
    "a batch of two images": safetensors_of({"features": tensor("F32", [2, 1, 2], 16)}, bytes(16)),
    "bfloat16 nan": safetensors_of({"features": tensor("BF16", [1, 1], 2)}, b"\xff\xff"),
}


@for_each("name", HOSTILE_SAFETENSORS)
async def test_a_hostile_safetensors_is_422(client: Client, node: LocalNode, name: str) -> None:
    headers = {"Content-Type": "application/vnd.safetensors"}
    await problem(await client.put(URL, data=HOSTILE_SAFETENSORS[name], params=MINE, headers=headers), 422)
    assert len(node.store.memory) == 0


def stored(digest: bytes, encoder: EncoderIdentity) -> bytearray:
    return bytearray(payloads.encode(ARRAY, FeatureKey(digest, encoder)).data)


@pytest.mark.parametrize(
    "encoder",
    [EncoderIdentity.declared("yours", "1"), EncoderIdentity("mine", "1", b"w" * 32)],
    ids=["another name", "other weights"],
)
async def test_a_payload_of_another_encoder_is_422(client: Client, node: LocalNode, encoder: EncoderIdentity) -> None:
    node.versions.registry.register(EncoderIdentity.declared("mine", "1"))
    response = await client.put(URL, data=bytes(stored(DIGEST, encoder)), params=MINE)
    await problem(response, 422)


async def test_mismatched_or_corrupt_payload_returns_422(client: Client, node: LocalNode) -> None:
    mine = EncoderIdentity.declared("mine", "1")
    damaged = stored(DIGEST, mine)
    damaged[-1] ^= 1
    for data in (stored(bytes(32), mine), damaged, damaged[:50]):
        await problem(await client.put(URL, data=bytes(data), params=MINE), 422)
    assert len(node.store.memory) == 0


@for_each("kind", ["text/plain", "application/json", "image/png", "multipart/form-data; boundary=x"])
async def test_unsupported_tensor_media_type_returns_415(client: Client, kind: str) -> None:
    await problem(await client.put(URL, data=npy(ARRAY), params=MINE, headers={"Content-Type": kind}), 415)
