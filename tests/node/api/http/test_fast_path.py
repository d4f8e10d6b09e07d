"""Tests for the HTTP fast path, whose responses must match aiohttp's byte for byte."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from aiohttp import web
from edgecache.node.api.http import server as http_server
from edgecache.node.api.http.app import http_app
from edgecache.node.api.http.fast_path import FAST_PATH, RawResponse
from edgecache.node.lookup.access_log import AccessLog, AccessRecorder
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey, digest_of

from tests.cluster import LocalNode
from tests.fakes import OWN
from tests.seeds import soaked

from .test_errors import npy

PHOTO = b"\xff\xd8\xff a photograph"
DIGEST = digest_of(PHOTO).hex()
UNKNOWN = digest_of(b"another").hex()
HOST = "Host: localhost\r\n"
POST = f"POST /v1/features HTTP/1.1\r\n{HOST}Content-Length: {len(PHOTO)}\r\n\r\n".encode() + PHOTO
END = f"GET /healthz HTTP/1.1\r\n{HOST}Connection: close\r\n\r\n"
TOKEN = "t" * 43


def get(query: str = "", headers: str = "", digest: str = DIGEST) -> str:
    return f"GET /v1/features/{digest}{query} HTTP/1.1\r\n{HOST}{headers}\r\n"


def batch(*digests: str, query: str = "", headers: str = "") -> str:
    body = json.dumps({"digests": digests})
    return f"POST /v1/features:batchGet{query} HTTP/1.1\r\n{HOST}{headers}Content-Length: {len(body)}\r\n\r\n{body}"


BY_JAVA = "Connection: Upgrade, HTTP2-Settings\r\nContent-Length: 0\r\nHTTP2-Settings: AAEA\r\nUpgrade: h2c\r\n"
BY_BROWSER = (
    'Origin: https://app.example\r\nReferer: https://app.example/\r\nsec-ch-ua: "Chromium"\r\nsec-ch-ua-mobile: ?0\r\n'
    "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Dest: empty\r\nCache-Control: no-cache\r\nPriority: u=4\r\n"
)
FAST_PATH_REQUESTS = {
    "plain": get(),
    "with its algorithm": get(digest=f"sha256:{DIGEST}"),
    "capital digits": get(digest=DIGEST.upper()),
    "payload": get("?encoder=edgecache/tiny&version=1", "Accept: application/vnd.edgecache.payload;version=2\r\n"),
    "safetensors": get(headers="Accept: application/vnd.safetensors\r\nUser-Agent: curl/8\r\n"),
    "of a stream": get("?stream=door&min_fidelity=0.9&timeout_ms=50"),
    "the last one": get(headers="Connection: close\r\n"),
    "with a token": get(headers=f"Authorization: Bearer {TOKEN}\r\n"),
    "by fetch": get(headers="accept: */*\r\naccept-language: *\r\nsec-fetch-mode: cors\r\n"),
    "by Java's client": get(headers=BY_JAVA),
    "by an allowed site's page": get(headers=BY_BROWSER),
    "a batch by an allowed site's page": batch(DIGEST, headers=BY_BROWSER),
    "another site's page with a token": get(
        headers=f"Origin: http://evil.example\r\nAuthorization: Bearer {TOKEN}\r\n"
    ),
    "a batch": batch(DIGEST),
    "a batch of payloads": batch(
        f"sha256:{DIGEST}",
        DIGEST,
        query="?encoder=edgecache/tiny",
        headers="Accept: application/vnd.edgecache.payloads\r\nContent-Type: application/json\r\n",
    ),
}
SLOW_PATH_REQUESTS = {
    "missing": get("?source=local", digest=UNKNOWN),
    "cut in its head": get()[:100],
    "two pipelined requests": get() + get(),
    "one and a part": get() + get()[:40],
    "a change of protocols": get(headers="Connection: Upgrade\r\nUpgrade: websocket\r\n"),
    "a body": get(headers="Content-Length: 5\r\n") + "photo",
    "a chunked body": get(headers="Transfer-Encoding: chunked\r\n") + "5\r\nphoto\r\n0\r\n\r\n",
    "a conditional request": get(headers="If-None-Match: *\r\n"),
    "a line that ends early": get(headers="Accept: */*\n"),
    "a head within a head": get(headers=f"Accept: */*\n\n{get()}"),
    "two hosts": get(headers=HOST),
    "another site's page": get(headers="Origin: http://evil.example\r\n"),
    "another host": get().replace("localhost", "evil.example"),
    "HTTP/1.0": get().replace("HTTP/1.1", "HTTP/1.0"),
    "HEAD": get().replace("GET", "HEAD"),
    "an unknown parameter": get("?encoders=x"),
    "no such type": get(headers="Accept: image/png\r\n"),
    "too high a fidelity": get("?min_fidelity=1&source=local"),
    "a longer digest": get(digest=f"{DIGEST}0"),
    "spaces in a digest": get(digest=f"{DIGEST[:32]} {DIGEST[33:]}"),
    "a path below": get("/similar"),
    "a batch with one that is missing": batch(DIGEST, UNKNOWN, query="?source=local"),
    "a batch with too high a fidelity": batch(DIGEST, query="?min_fidelity=1&source=local"),
    "a batch of nothing": batch(),
    "a batch cut in its body": batch(DIGEST)[:-1],
    "a batch and more": batch(DIGEST) + "GET",
    "a batch of another type": batch(DIGEST, headers="Content-Type: text/plain\r\n"),
    "a batch with an unknown parameter": batch(DIGEST, query="?reuse=1"),
    "a batch with a wrong digest": batch(DIGEST[1:]),
}


class ServerHarness:
    """A node's server, with or without the fast path."""

    def __init__(self, app: web.Application, address: tuple[str, int]) -> None:
        self.address = address
        self.hits: list[RawResponse | None] = []
        respond = app[FAST_PATH].respond

        def watched(*arguments: Any) -> RawResponse | None:
            self.hits.append(respond(*arguments))
            return self.hits[-1]

        app[FAST_PATH].respond = watched  # type: ignore[method-assign]

    async def exchange(self, *pieces: bytes) -> bytes:
        """Send `pieces` and return everything that arrives until the server closes the connection."""
        reader, writer = await asyncio.open_connection(*self.address)
        reading = asyncio.ensure_future(reader.read())
        for piece in pieces:
            if not reading.done():
                writer.write(piece)
                await turns()
        response = await reading
        writer.close()
        return re.sub(rb"dur=[0-9.]+|Date: [^\r]+", b"", response)


async def turns() -> None:
    """Yield to the server, which runs on the same loop, until it has no immediate work left."""
    for turn in range(20):
        await asyncio.sleep(0 if turn % 10 else 0.0001)


Open = Callable[..., Awaitable[ServerHarness]]


@pytest.fixture
def is_each_alone() -> bool:
    """These tests open their own connections."""
    return False


@pytest.fixture
async def start_server(node: LocalNode) -> AsyncIterator[Open]:
    """Provide `await start_server(with_hits=...)`, which serves `node` with the features of `PHOTO` cached."""
    runners = []

    async def start(*, with_hits: bool = True, **options: Any) -> ServerHarness:
        app = http_app(node, **options)
        if not with_hits:
            app[FAST_PATH].respond = lambda *_: None  # type: ignore[method-assign]
        runner = http_server.http_runner(app)
        runners.append(runner)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        started = ServerHarness(app, runner.addresses[0][:2])
        await started.exchange(POST, END.encode())
        started.hits.clear()
        return started

    yield start
    for runner in runners:
        await runner.cleanup()


@pytest.mark.parametrize(
    "sent", [*FAST_PATH_REQUESTS.values(), *SLOW_PATH_REQUESTS.values()], ids=[*FAST_PATH_REQUESTS, *SLOW_PATH_REQUESTS]
)
async def test_fast_path_responses_match_aiohttp(start_server: Open, sent: str) -> None:
    options = {"tokens": [TOKEN], "allowed_origins": ["https://app.example"] if "Origin" in sent else []}
    fast, regular = await start_server(**options), await start_server(with_hits=False, **options)
    responses = [await one.exchange(sent.encode(), END.encode()) for one in (fast, regular)]
    assert responses[0] == responses[1] != b""
    assert any(fast.hits[:1]) == (sent in FAST_PATH_REQUESTS.values())


async def test_fast_path_resumes_after_slow_path_requests(streams, start_server: Open, node: LocalNode) -> None:
    fast = await start_server()
    requests, hits = node.stats.requests, node.stats.hits[Source.MEMORY]
    reader, writer = await asyncio.open_connection(*fast.address)
    post = POST.replace(b"Content-Length", b"Connection: Upgrade\r\nUpgrade: h2c\r\nContent-Length")
    for pieces in ([get().encode()], [batch(DIGEST).encode()], [post[:-4], post[-4:]], [get().encode()]):
        for piece in pieces:
            writer.write(piece)
            await turns()
        head = await reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200 OK")
        await reader.readexactly(int(re.findall(rb"Content-Length: ([0-9]+)", head)[0]))
        await turns()
    writer.close()
    assert [hit is not None for hit in fast.hits] == [True, True, True]  # A posted image skips the fast path.
    assert node.stats.requests == requests + 4
    assert node.stats.hits[Source.MEMORY] == hits + 4
    await node.lookup.get(FeatureKey(digest_of(PHOTO), OWN), stream="last")  # This reports the pending hits first.
    assert streams == [*["127.0.0.1"] * 4, "last"]  # Batches are not reported.


@pytest.mark.parametrize("seed", [*range(4), *soaked(range(4, 20))])
async def test_responses_do_not_depend_on_packet_boundaries(start_server: Open, seed: int) -> None:
    rng = random.Random(seed)
    sent = b"".join(rng.choices([get().encode(), POST, get(digest=UNKNOWN).encode()], k=6)) + END.encode()
    cuts = (
        sorted(rng.sample(range(len(sent)), 4)) if seed % 2 else [at for at in range(len(sent)) if is_start(sent, at)]
    )
    pieces = [sent[start:end] for start, end in itertools.pairwise([0, *cuts, len(sent)])]
    fast, regular = await start_server(), await start_server(with_hits=False)
    assert await fast.exchange(*pieces) == await regular.exchange(*pieces) != b""


def is_start(sent: bytes, at: int) -> bool:
    """Return whether a request begins at the offset `at`."""
    return at > 0 and sent[at:].startswith((b"GET /", b"POST /"))


async def test_hits_are_logged_measured_and_limited(node: LocalNode, start_server: Open, tmp_path: Path) -> None:
    log = AccessLog(tmp_path / "log.csv", "camera-1")
    node.access_log = AccessRecorder(log, node.store.size_of)
    fast = await start_server()
    await fast.exchange(get(headers="Connection: close\r\n").encode())
    metrics = await fast.exchange(END.replace("healthz", "metrics").encode())
    assert (
        b'edgecache_http_request_seconds_count{method="GET",route="/v1/features/{digest}",status="200"} 1.0' in metrics
    )
    log.write()
    assert (tmp_path / "log.csv").read_text().count(DIGEST) == 2
    full = await start_server(in_flight_max=0)
    assert b" 503 " in await full.exchange(get().encode(), END.encode())


async def test_version_change_invalidates_parsed_requests(start_server: Open, node: LocalNode) -> None:
    fast = await start_server()
    assert b" 200 " in await fast.exchange(get().encode(), END.encode())
    await node.invalidator.invalidate("edgecache/tiny", "1", immediately=True, by="a test")
    node.store.remove_image(bytes.fromhex(DIGEST))
    assert b" 404 " in await fast.exchange(get("?source=local").encode(), END.encode())


async def test_client_that_does_not_read_gets_backpressure(start_server: Open) -> None:
    fast = await start_server()
    features, mine = npy(np.ones((196, 768), np.float32)), "?encoder=mine&version=1"
    put = f"PUT /v1/features/{DIGEST}{mine} HTTP/1.1\r\n{HOST}Content-Length: {len(features)}\r\n\r\n".encode()
    await fast.exchange(put + features, END.encode())
    fast.hits.clear()
    _, writer = await asyncio.open_connection(*fast.address)
    for _ in range(60):  # 36 MB of responses
        writer.write(get(mine).encode())
        await turns()
    writer.close()
    assert 0 < sum(hit is not None for hit in fast.hits) < 60


async def test_idle_connection_closes_after_its_last_hit(start_server: Open, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "KEEPALIVE_TIMEOUT_S", 0.05)
    fast = await start_server()
    reader, writer = await asyncio.open_connection(*fast.address)
    writer.write(get().encode())
    assert (await reader.read()).startswith(b"HTTP/1.1 200 OK")  # The connection then closes.
    writer.close()


async def test_oversized_batch_is_rejected_without_a_traceback(
    start_server: Open, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("edgecache.node.api.http.responses.BATCH_BYTES_MAX", 127)
    fast = await start_server()
    assert b" 413 " in await fast.exchange(batch(DIGEST).encode(), END.encode())
    assert "fast path failed" not in caplog.text
