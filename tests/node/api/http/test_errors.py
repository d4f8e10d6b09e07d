"""Tests for HTTP error responses."""

from __future__ import annotations

import json
import logging
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from edgecache.node.lookup.results import LookupOptions, Request
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import EncoderBusy, EncoderUnavailable
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

from tests.fakes import FakeEncoder, features_of
from tests.tables import for_each

from .helpers import ARRAY, DIGEST, MINE, PHOTO, URL, npy, problem, raw

if TYPE_CHECKING:
    from tests.cluster import LocalNode
    from tests.fixtures import Serve

    Client = Any  # aiohttp's TestClient


# -- 400 --------------------------------------------------------------------------------------------------------


@for_each(
    "digest",
    ["", "abc", "0" * 63, "0" * 65, "g" * 64, "..%2F..%2Fetc%2Fpasswd", "%00" * 64, "sha256:" + "0" * 63,
     "0" * 64 + "%0A", "md5:" + "0" * 64, "a/b", "%D9%A0" * 64],
)  # fmt: skip
@for_each("method", ["GET", "PUT", "DELETE"])
async def test_a_malformed_digest_is_400(client: Client, digest: str, method: str) -> None:
    from yarl import URL as Url

    response = await client.request(method, Url(f"/v1/features/{digest}", encoded=True))
    assert "64 hexadecimal digits" in await problem(response, 400)


async def test_a_path_with_dots_is_400_and_not_resolved(client: Client) -> None:
    response = await raw(client, b"GET /v1/features/../../etc/passwd HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 400 ")


@for_each(
    ("query", "named"),
    [
        ("source=near", "local, cluster, any"),
        ("min_fidelity=1.1", "from 0 to 1"),
        ("min_fidelity=-0.1", "from 0 to 1"),
        ("min_fidelity=nan", "from 0 to 1"),
        ("min_fidelity=", "from 0 to 1"),
        ("min_fidelity=1e999", "from 0 to 1"),
        ("min_fidelity=e-1", "from 0 to 1"),
        ("timeout_ms=0", "1 to 600000"),
        ("timeout_ms=600001", "1 to 600000"),
        ("timeout_ms=1.5", "1 to 600000"),
        ("timeout_ms=" + "9" * 5000, "1 to 600000"),
        ("encoder=", "1 to 200 visible ASCII characters"),
        ("encoder=a%0D%0AX-Evil:1&version=1", "1 to 200 visible ASCII characters"),
        ("encoder=mine&version=%00", "1 to 64 visible ASCII characters"),
        ("encoder=mine&encoder=yours", "2 times"),
        ("url=http%3A%2F%2F127.0.0.1%3A1%2F", "expected encoder, version"),
        ("url=file%3A%2F%2F%2Fetc%2Fpasswd", "expected encoder, version"),
    ],
)
@for_each("method", ["GET", "PUT"])
async def test_a_query_parameter_out_of_range_is_400(client: Client, query: str, named: str, method: str) -> None:
    from yarl import URL as Url

    url = Url(f"{URL}?{query}", encoded=True)
    response = await client.request(method, url, data=b"x" if method == "PUT" else None)
    assert named in await problem(response, 400)


@for_each(
    "body",
    [b"", b"{", b"[]", b"null", b"{}", b'{"digests": []}', b'{"digests": "abc"}', b'{"digests": [1]}',
     b'{"digests": ["abc"]}', b'{"url": "http://127.0.0.1:1/"}', b'{"digests": ["http://127.0.0.1:1/a.jpg"]}',
     b'{"digests": ["\xff"]}', b"[" * 100_000, b'{"digests": ' + json.dumps(["0" * 64] * 1025).encode() + b"}"],
)  # fmt: skip
@for_each("path", ["/v1/features:batchGet", "/v1/invalidations"])
async def test_unexpected_json_is_400(client: Client, path: str, body: bytes) -> None:
    response = await client.post(path, data=body, headers={"Content-Type": "application/json"})
    await problem(response, 400)


async def test_too_many_digests_error_states_the_limit(client: Client) -> None:
    response = await client.post("/v1/features:batchGet", json={"digests": ["0" * 64] * 1025})
    assert "1024" in await problem(response, 400)


@for_each(
    "body",
    [
        {"encoder": "a", "digests": ["0" * 64]},
        {"version": "1"},
        {"encoder": "a b", "version": "1"},
        {"encoder": "unheard"},
    ],
)
async def test_an_invalidation_names_an_encoder_or_digests(client: Client, body: dict[str, Any]) -> None:
    await problem(await client.post("/v1/invalidations", json=body), 404 if body == {"encoder": "unheard"} else 400)


# -- 403 --------------------------------------------------------------------------------------------------------


@for_each(
    "host",
    ["evil.example", "evil.example:7440", "localhost.evil.example", "127.0.0.1.evil.example", "localhost:port", "[::1",
     "[evil]", "", "camera-1:99999", "a@localhost"],
)  # fmt: skip
@for_each("path", ["/", "/v1/stats", "/metrics", URL, "/nowhere"])
async def test_a_foreign_host_is_refused(client: Client, host: str, path: str) -> None:
    assert "--host-name" in await problem(await client.get(path, headers={"Host": host}), 403)


@for_each(
    "host",
    ["localhost", "LOCALHOST:7440", "127.0.0.1:80", "192.168.1.7", "[::1]:7440", "[fe80::1]", "camera-1", "kiosk-3",
     "Camera-1.local:7440"],
)  # fmt: skip
async def test_this_machines_addresses_and_names_are_accepted(client: Client, host: str) -> None:
    assert (await client.get("/v1/stats", headers={"Host": host})).status == 200


async def test_further_host_names_can_be_allowed(node: LocalNode, serve: Serve) -> None:
    client = await serve(node, host_names=["cache.example"])
    for host in ("cache.example", "Cache.Example.:7440"):
        assert (await client.get("/v1/stats", headers={"Host": host})).status == 200


@pytest.mark.parametrize("host_lines", [b"", b"Host: localhost\r\nHost: evil.example\r\n"], ids=["none", "two"])
async def test_exactly_one_host_header_is_required(client: Client, host_lines: bytes) -> None:
    response = await raw(client, b"GET /healthz HTTP/1.1\r\n" + host_lines + b"\r\n")
    assert b" 400 " in response


async def test_http_1_0_needs_no_host(client: Client) -> None:
    assert b" 200 " in await raw(client, b"GET /v1/stats HTTP/1.0\r\n\r\n")


@for_each("origin", ["http://evil.example", "null", "https://localhost:7440", "http://localhost:1", "file://"])
@for_each(
    ("method", "path"),
    [
        ("GET", "/v1/stats"),
        ("POST", "/v1/features"),
        ("PUT", URL),
        ("DELETE", URL),
        ("OPTIONS", URL),
        ("POST", "/v1/invalidations"),
    ],
)
async def test_cross_origin_requests_are_rejected(client: Client, origin: str, method: str, path: str) -> None:
    headers = {"Host": "localhost:7440", "Origin": origin}
    response = await client.request(method, path, headers=headers, data=b"{}" if method != "GET" else None)
    await problem(response, 403)
    assert not [name for name in response.headers if name.lower().startswith("access-control")]


async def test_same_origin_requests_are_accepted(client: Client) -> None:
    headers = {"Host": "localhost:7440", "Origin": "http://localhost:7440"}
    assert (await client.post("/v1/features", data=PHOTO, headers=headers)).status == 200
    behind_tls = {"Host": "kiosk", "Origin": "https://kiosk", "X-Forwarded-Proto": "https"}
    assert (await client.post("/v1/features", data=PHOTO, headers=behind_tls)).status == 200


# -- 404, 405, 409 ----------------------------------------------------------------------------------------------


@for_each("path", [URL, f"{URL}?encoder=unheard-of&version=1", "/v1/nothing", "/favicon.ico", "/v1"])
async def test_missing_features_are_404(client: Client, path: str) -> None:
    await problem(await client.get(path), 404)


@for_each(
    ("method", "path", "allowed"),
    [("PATCH", URL, "DELETE, GET, HEAD, PUT"), ("GET", "/v1/features", "POST"), ("POST", "/v1/cluster", "GET, HEAD"),
     ("OPTIONS", "/v1/features", "POST")],
)  # fmt: skip
async def test_unsupported_method_returns_405_with_allow(client: Client, method: str, path: str, allowed: str) -> None:
    response = await client.request(method, path)
    await problem(response, 405)
    assert response.headers["Allow"] == allowed


async def test_outdated_version_returns_409(client: Client) -> None:
    response = await client.get(URL, params={"encoder": "edgecache/tiny", "version": "0"})
    assert "1 is current" in await problem(response, 409)


# -- 5xx --------------------------------------------------------------------------------------------------------


async def test_unavailable_encoder_returns_503(client: Client, node: LocalNode) -> None:
    node.encoder.error = EncoderUnavailable("its worker died", retry_after_s=2.5)
    response = await client.post("/v1/features", data=PHOTO)
    assert response.headers["Retry-After"] == "3"
    assert await problem(response, 503) == "its worker died; no reachable member runs the encoder"


async def test_full_queue_does_not_claim_that_nobody_runs_the_encoder(client: Client, node: LocalNode) -> None:
    node.encoder.error = EncoderBusy("64 images are queued for the encoder")
    response = await client.post("/v1/features", data=PHOTO)
    assert response.headers["Retry-After"] == "1"
    assert await problem(response, 503) == "64 images are queued for the encoder"


async def test_missing_encoder_is_reported(bare_node: LocalNode, serve: Serve) -> None:
    client = await serve(bare_node)
    for _ in ("no encoder is known", "one is known, of a user"):
        response = await client.post("/v1/features", data=PHOTO + b"2")
        assert response.headers["Retry-After"] == "60"
        detail = await problem(response, 503)
        assert "Pillow" not in detail
        await client.put(URL, data=npy(ARRAY), params=MINE)
    assert (await client.post("/v1/features", data=PHOTO)).status == 200
    await problem(await client.post("/v1/features", data=PHOTO, params={"encoder": "unheard-of", "version": "1"}), 404)


async def test_an_image_is_not_encoded_for_another_encoders_name(client: Client, node: LocalNode) -> None:
    await client.put(URL, data=npy(ARRAY), params=MINE)
    await problem(await client.post("/v1/features", data=PHOTO + b"2", params=MINE), 503)
    assert node.encoder.images == []


async def test_the_encoder_is_known_once_its_model_is_loaded(cluster, serve: Serve) -> None:
    client = await serve(await cluster.start(encoder=FakeEncoder(is_loaded=False)))
    assert "edgecache/tiny@1" in await problem(await client.get(URL), 404)


async def test_hits_are_served_while_the_encoder_fails_to_load(cluster, serve: Serve) -> None:
    encoder = FakeEncoder(is_loaded=False)
    encoder.load_error = EncoderUnavailable("the model cannot be read")
    client = await serve(await cluster.start(encoder=encoder))
    await problem(await client.get(URL), 503)
    assert (await client.put(URL, data=npy(ARRAY), params=MINE)).status == 201
    assert (await client.get(URL, params=MINE)).status == 200


async def test_a_request_beyond_timeout_ms_is_504(client: Client, node: LocalNode) -> None:
    node.encoder.gate.clear()
    response = await client.post("/v1/features", data=PHOTO, params={"timeout_ms": "10"})
    assert "10 ms" in await problem(response, 504)
    node.encoder.gate.set()


async def test_put_without_free_space_returns_507(serve: Serve, node: LocalNode) -> None:
    client = await serve(node)
    node.store.memory.capacity_bytes = 100
    await problem(await client.put(URL, data=npy(ARRAY), params=MINE), 507)


async def test_internal_errors_are_logged_and_not_shown(
    client: Client, node: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    node.encoder.error = RuntimeError("secret internals")
    with caplog.at_level(logging.ERROR):
        detail = await problem(await client.post("/v1/features", data=PHOTO), 500)
    assert "secret" not in detail
    assert "secret internals" in caplog.text
    node.versions.resolver.resolve_for_read = None  # type: ignore[assignment,method-assign]
    caplog.clear()
    await problem(await client.get(URL), 500)
    assert DIGEST.hex()[:8] in caplog.text
    assert DIGEST.hex()[:9] not in caplog.text


async def test_nan_encoder_output_is_an_internal_error(
    client: Client, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def encode(image: bytes) -> Any:
        return np.full((4, 8), np.nan, np.float32)

    monkeypatch.setattr(node.encoder, "encode", encode)
    await problem(await client.post("/v1/features", data=PHOTO), 500)


async def test_names_cannot_inject_headers(cluster, client: Client, node: LocalNode) -> None:
    key = FeatureKey(DIGEST, node.versions.resolver.resolve(None, None))
    (await cluster.add_peer(node)).store.put(payloads.encode(features_of(PHOTO), key))
    node.membership.all()[0].name = "kitchen\r\nX-Evil: ü"  # The handshake would refuse this name.
    response = await client.get(URL)
    assert response.headers["EdgeCache-Node"] == "kitchen%0D%0AX-Evil: %C3%BC"


async def test_reasons_are_joined_without_a_stray_period(cluster):
    lookup = (await cluster.start()).lookup
    key = FeatureKey(bytes(32), EncoderIdentity.declared("model", "1"))
    with pytest.raises(EncoderUnavailable, match="check the token; no reachable member"):
        await lookup.misses._delegate(
            Request(key, LookupOptions(None)), b"image", EncoderUnavailable("check the token.", 1)
        )
