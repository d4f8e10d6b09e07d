"""Tests the client's results, argument validation and response verification over real HTTP."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from edgecache import Client, NoNodeAnswers, Refused
from edgecache.client.transports import http as client_nodes
from edgecache.client.transports.urls import normalize_url
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of, format_digest

from .helpers import ARRAY, DIGEST, MINE, NOWHERE, PHOTO

if TYPE_CHECKING:
    from tests.cluster import LocalNode
    from tests.fixtures import Connect, Serve


def mine(image: Any) -> Any:
    return ARRAY


# -- results ----------------------------------------------------------------------------------------------------


async def test_image_is_encoded_once_then_found_by_digest(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node)
    encoded = await cache.encode(PHOTO)
    assert (encoded.source, encoded.node, encoded.codec) == (Source.ENCODER, "camera-1", "int8")
    assert (encoded.array.dtype.name, encoded.array.shape, encoded.array.flags.writeable) == ("float32", (4, 8), False)
    assert encoded.key == FeatureKey(DIGEST, node.versions.resolver.resolve(None, None))
    for digest in (DIGEST, DIGEST.hex(), format_digest(DIGEST)):
        fetched = await cache.get(digest)
        assert fetched is not None
        assert fetched.source is Source.MEMORY
        assert np.array_equal(fetched.array, encoded.array)
    assert node.encoder.images == [PHOTO]


async def test_cached_large_image_is_not_uploaded(
    node: LocalNode, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgecache.node.api.http.server.SHUTDOWN_TIMEOUT_S", 0.05)  # The refused body stalls.
    image = PHOTO + bytes(2_000_000)
    async with Client(str((await serve(node)).make_url("/"))) as cache:
        assert (await cache.encode(image)).source is Source.ENCODER
    async with Client(str((await serve(node, body_bytes_max=10)).make_url("/"))) as cache:
        assert (await cache.encode(image)).source is Source.MEMORY
        with pytest.raises(Refused, match="the limit is 10"):
            await cache.encode(image + b"2")


async def test_miss_returns_none(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node)
    assert await cache.get(DIGEST) is None
    assert await cache.get(DIGEST, **MINE) is None
    assert await cache.get_many([DIGEST.hex()]) == {}
    assert not await cache.has(DIGEST)
    assert not await cache.forget(DIGEST)


async def test_put_then_forget(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node)
    assert await cache.put(DIGEST.hex(), ARRAY, **MINE) == 1
    fetched = await cache.get(DIGEST, **MINE)
    assert fetched is not None
    assert str(fetched.key.encoder) == "mine@1"
    np.testing.assert_allclose(fetched.array, ARRAY, atol=0.01)
    assert await cache.has(DIGEST, **MINE)
    await cache.put(other := bytes(32), ARRAY, **MINE)
    assert await cache.forget(DIGEST)
    assert not await cache.has(DIGEST, **MINE)
    assert await cache.has(other, **MINE)


async def test_vector_is_stored_as_one_token(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node)
    await cache.put(DIGEST, [1.0, -1.0, 1.0], **MINE)
    fetched = await cache.get(DIGEST, **MINE)
    assert fetched is not None
    assert fetched.array.tolist() == [[1.0, -1.0, 1.0]]


async def test_get_many_uses_the_callers_digests_as_keys(
    connect: Connect, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgecache.client.calls.arguments.BATCH_DIGESTS_MAX", 2)
    cache = await connect(node)
    images = [PHOTO + bytes([number]) for number in range(5)]
    encoded = {format_digest(digest_of(image)): await cache.encode(image) for image in images}
    requested = [*encoded, "00" * 32, digest_of(images[0]).hex()]
    many = await cache.get_many(requested)
    assert list(many) == [*encoded, digest_of(images[0]).hex()]
    assert all(np.array_equal(many[digest].array, encoded[digest].array) for digest in encoded)
    assert {(features.source, features.node) for features in many.values()} == {(Source.MEMORY, "camera-1")}
    assert list(await cache.get_many([digest_of(images[1])])) == [digest_of(images[1])]


async def test_oversized_batch_is_split_in_half(
    connect: Connect, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = await connect(node)
    images = [PHOTO + bytes([number]) for number in range(5)]
    sizes = [node.store.used_bytes for image in images if await cache.encode(image)]
    monkeypatch.setattr("edgecache.protocol.http.BATCH_BYTES_MAX", 2 * sizes[0])
    assert len(await cache.get_many([digest_of(image) for image in images])) == 5


async def test_min_fidelity_is_sent_to_the_node(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node)
    assert (await cache.encode(PHOTO)).fidelity < 1
    assert await cache.get(DIGEST, min_fidelity=1.0) is None
    assert (await cache.encode(PHOTO, min_fidelity=1.0)).fidelity == 1.0


async def test_invalidation_drops_older_versions(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node)
    await cache.put(DIGEST, ARRAY, **MINE)
    kept = {"encoder": "mine", "version": "2"}, {"encoder": "yours", "version": "1"}
    for options in kept:
        await cache.put(DIGEST, ARRAY, **options)
    assert await cache.invalidate("mine", np.int64(2)) == 1  # type: ignore[arg-type]
    for call in (cache.get, cache.has):
        with pytest.raises(Refused, match="2 is current") as refused:
            await call(DIGEST, **MINE)
        assert refused.value.status == 409
    assert [await cache.has(DIGEST, **options) for options in kept] == [True, True]


async def test_cluster_and_stats(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node)
    assert (await cache.cluster())["node"]["name"] == "camera-1"
    assert (await cache.stats())["requests"] == 0


# -- client-side encoders ---------------------------------------------------------------------------------------


async def test_miss_is_encoded_locally_and_stored(connect: Connect, node: LocalNode) -> None:
    received: list[Any] = []

    def encode(image: Any) -> Any:
        received.append(image)
        return ARRAY

    cache = await connect(node, encode=encode, **MINE)
    encoded = await cache.encode(PHOTO)
    assert (encoded.source, encoded.fidelity, str(encoded.key.encoder)) == (Source.ENCODER, 1.0, "mine@1")
    assert np.array_equal(encoded.array, ARRAY)
    assert not encoded.array.flags.writeable
    again = await cache.encode(PHOTO)
    assert again.source is Source.MEMORY
    assert received == [PHOTO]
    assert node.encoder.images == []


async def test_per_call_encoder_may_be_async(connect: Connect, node: LocalNode) -> None:
    async def encode(image: Any) -> Any:
        return ARRAY[0]

    cache = await connect(node)
    encoded = await cache.encode(PHOTO, encode=encode, **MINE)
    assert encoded.array.shape == (1, 8)
    assert await cache.has(DIGEST, **MINE)


async def test_unnamed_encoder_output_is_not_stored(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node, encode=mine)
    assert (await cache.encode(PHOTO)).source is Source.ENCODER
    assert len(node.store.memory) == 0


@pytest.mark.parametrize("url", [NOWHERE, None])
async def test_local_encoder_works_without_a_node(url: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_nodes, "DEFAULT_URL", NOWHERE)
    async with Client(url, encode=mine, **MINE) as cache:
        encoded = await cache.encode(PHOTO)
        assert np.array_equal(encoded.array, ARRAY)
        assert await cache.get(DIGEST) is None
        assert await cache.get_many([DIGEST]) == {}
        assert await cache.put(DIGEST, ARRAY) == 0
        assert not await cache.has(DIGEST)


async def test_invalidated_version_is_still_encoded_locally(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node, encode=mine, **MINE)
    await cache.invalidate("mine", "2")
    assert np.array_equal((await cache.encode(PHOTO)).array, ARRAY)


async def test_encoder_exception_propagates(connect: Connect, node: LocalNode) -> None:
    def encode(image: Any) -> Any:
        raise ZeroDivisionError

    cache = await connect(node, encode=encode)
    with pytest.raises(ZeroDivisionError):
        await cache.encode(PHOTO)


# -- response validation ----------------------------------------------------------------------------------------


def stored(digest: bytes = DIGEST, encoder: EncoderIdentity | None = None) -> bytearray:
    key = FeatureKey(digest, encoder or EncoderIdentity.declared("mine", "1"))
    return bytearray(payloads.encode(ARRAY, key).data)


def flipped(data: bytearray) -> bytearray:
    data[-1] ^= 1
    return data


@pytest.mark.parametrize(
    "body",
    [
        stored(bytes(32)),
        stored(encoder=EncoderIdentity.declared("yours", "1")),
        flipped(stored()),
        stored()[:60],
        b"",
        b"{}",
    ],
    ids=["another image", "another encoder", "flipped bit", "cut", "empty", "json"],
)
async def test_mismatched_response_is_rejected(body: bytes) -> None:
    async def respond_wrongly(request: web.Request) -> web.Response:
        return web.Response(body=bytes(body), headers={"EdgeCache-Source": "memory", "EdgeCache-Node": "liar"})

    app = web.Application()
    app.router.add_route("*", "/{any:.*}", respond_wrongly)
    async with TestServer(app) as server, Client(str(server.make_url("/"))) as cache:
        for call in (cache.get(DIGEST, **MINE), cache.encode(PHOTO, **MINE), cache.get_many([DIGEST], **MINE)):
            with pytest.raises(NoNodeAnswers):
                await call
        encoded = await cache.encode(PHOTO, encode=mine, **MINE)
        assert np.array_equal(encoded.array, ARRAY)


async def test_unbounded_response_is_aborted() -> None:
    async def stream_forever(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        while True:
            await response.write(bytes(1 << 20))

    app = web.Application()
    app.router.add_get("/v1/cluster", stream_forever)
    async with TestServer(app) as server, Client(str(server.make_url("/"))) as cache:
        with pytest.raises(NoNodeAnswers, match="exceeds the limit"):
            await cache.cluster()


# -- arguments --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "url", ["", "host/path", "file:///etc/passwd", "http://", "http://host/path?query", "http://host:99999"]
)
def test_malformed_url_is_rejected(url: str) -> None:
    with pytest.raises(InvalidValue, match="http://HOST:PORT"):
        Client(url)


@pytest.mark.parametrize("url", ["jetson-1", "jetson-1:7440", "http://jetson-1:7440/"])
def test_bare_host_is_accepted_as_url(url: str) -> None:
    assert normalize_url(url) == "http://jetson-1:7440"


@pytest.mark.parametrize("digest", ["abc", b"abc", "../../etc/passwd", 7])
async def test_malformed_digest_is_rejected_before_sending(digest: Any) -> None:
    async with Client(NOWHERE) as cache:
        with pytest.raises(InvalidValue, match="64 hexadecimal digits"):
            await cache.get(digest)


@pytest.mark.parametrize(
    "options",
    [{"url": 7440}, {"timeout_s": "soon"}, {"timeout_s": None}, {"token": 5}, {"namespace": 5}, {"encode": "clip"},
     {"encoder": 5}, {"version": 1.5}],
    ids=str,
)  # fmt: skip
def test_option_of_wrong_type_raises_invalid_value(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidValue, match="expected"):
        Client(**{"url": NOWHERE, **options})


async def test_argument_of_wrong_type_raises_invalid_value() -> None:
    wrong: Any = ["0.9"]
    nothing: Any = None
    async with Client(NOWHERE) as cache:
        for call in (
            cache.get(DIGEST, min_fidelity=wrong),
            cache.get_many(nothing),
            cache.get_many(DIGEST.hex()),
            cache.put(DIGEST, ARRAY, note=wrong),
            cache.invalidate("mine", wrong),
        ):
            with pytest.raises(InvalidValue, match="expected"):
                await call


async def test_invalid_name_is_rejected(connect: Connect) -> None:
    with pytest.raises(InvalidValue, match="encoder name"):
        Client(NOWHERE, encoder="a\r\nb")
    async with Client(NOWHERE) as cache:
        with pytest.raises(InvalidValue, match="min_fidelity 2"):
            await cache.get(DIGEST, min_fidelity=2)


@pytest.mark.parametrize("array", ["text", [[1.0], [1.0, 2.0]], np.ones((2, 2, 3)), None])
async def test_put_rejects_non_tensors(connect: Connect, node: LocalNode, array: Any) -> None:
    cache = await connect(node)
    with pytest.raises((InvalidValue, Refused)):
        await cache.put(DIGEST, array, **MINE)


async def test_missing_file_error_propagates(tmp_path: Path) -> None:
    async with Client(NOWHERE) as cache:
        with pytest.raises(FileNotFoundError):
            await cache.encode(tmp_path / "missing.jpg")


def test_importing_edgecache_loads_no_heavy_dependencies() -> None:
    import subprocess
    import sys

    loaded = "import sys, edgecache; print([name for name in ('numpy', 'aiohttp') if name in sys.modules])"
    assert subprocess.run([sys.executable, "-c", loaded], capture_output=True, text=True, check=True).stdout == "[]\n"


async def test_unnamed_encoder_does_not_overwrite_unnamed_entries(connect: Connect, node: LocalNode) -> None:
    plain, cache = await connect(node), await connect(node, encode=lambda image: ARRAY)
    await plain.encode(PHOTO)
    assert (await cache.get(DIGEST), await cache.get_many([DIGEST]), await cache.has(DIGEST)) == (None, {}, False)
    assert await cache.put(DIGEST, ARRAY) == 1
    fetched = await cache.get(DIGEST)
    assert fetched is not None
    assert (fetched.array.shape, fetched.key.encoder.name) == (ARRAY.shape, "unnamed")
    assert list(await cache.get_many([DIGEST])) == [DIGEST]
    assert await cache.has(DIGEST)
    assert (await plain.encode(PHOTO)).key.encoder.name == "edgecache/tiny"
