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
from edgecache.node.access_log import AccessLog
from edgecache.node.http import server as http_server
from edgecache.node.http.app import http_app
from edgecache.node.http.fast_path import FAST_PATH, RawResponse
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey, digest_of

from tests.cluster import LocalNode
from tests.fakes import OWN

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
    "two at once": get() + get(),
    "one and a part": get() + get()[:40],
    "a change of protocols": get(headers="Connection: Upgrade\r\nUpgrade: websocket\r\n"),
    "a body": get(headers="Content-Length: 5\r\n") + "photo",
    "a chunked body": get(headers="Transfer-Encoding: chunked\r\n") + "5\r\nphoto\r\n0\r\n\r\n",
    "known already": get(headers="If-None-Match: *\r\n"),
    "a line that ends early": get(headers="Accept: */*\n"),
    "a head within a head": get(headers=f"Accept: */*\n\n{get()}"),
    "two hosts": get(headers=HOST),
    "another site's page": get(headers="Origin: http://evil.example\r\n"),
    "another host": get().replace("localhost", "evil.example"),
    "HTTP/1.0": get().replace("HTTP/1.1", "HTTP/1.0"),
    "HEAD": get().replace("GET", "HEAD"),
    "an unknown parameter": get("?encoders=x"),
    "no such type": get(headers="Accept: image/png\r\n"),
    "not that good": get("?min_fidelity=1&source=local"),
    "a longer digest": get(digest=f"{DIGEST}0"),
    "spaces in a digest": get(digest=f"{DIGEST[:32]} {DIGEST[33:]}"),
    "a path below": get("/similar"),
    "a batch with one that is missing": batch(DIGEST, UNKNOWN, query="?source=local"),
    "a batch that asks for too good ones": batch(DIGEST, query="?min_fidelity=1&source=local"),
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
        answer = app[FAST_PATH].respond

        def watched(*asked: Any) -> RawResponse | None:
            self.hits.append(answer(*asked))
            return self.hits[-1]

        app[FAST_PATH].respond = watched  # type: ignore[method-assign]

    async def exchange(self, *pieces: bytes) -> bytes:
        """All that comes back until the server closes the connection."""
        reader, writer = await asyncio.open_connection(*self.address)
        reading = asyncio.ensure_future(reader.read())
        for piece in pieces:
            if not reading.done():
                writer.write(piece)
                await turns()
        answer = await reading
        writer.close()
        return re.sub(rb"dur=[0-9.]+|Date: [^\r]+", b"", answer)


async def turns() -> None:
    """Let the server, which runs on the same loop, do all that it can at once."""
    for turn in range(20):
        await asyncio.sleep(0 if turn % 10 else 0.0001)


Open = Callable[..., Awaitable[ServerHarness]]


@pytest.fixture
def is_each_alone() -> bool:
    """These tests connect themselves."""
    return False


@pytest.fixture
async def way(node: LocalNode) -> AsyncIterator[Open]:
    """`await way(with_hits=...)`: a server of `node`, which has the features of PHOTO."""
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
    "said", [*FAST_PATH_REQUESTS.values(), *SLOW_PATH_REQUESTS.values()], ids=[*FAST_PATH_REQUESTS, *SLOW_PATH_REQUESTS]
)
async def test_fast_path_responses_match_aiohttp(way: Open, said: str) -> None:
    here, there = await way(tokens=[TOKEN]), await way(with_hits=False, tokens=[TOKEN])
    answers = [await one.exchange(said.encode(), END.encode()) for one in (here, there)]
    assert answers[0] == answers[1] != b""
    assert any(here.hits[:1]) == (said in FAST_PATH_REQUESTS.values())


async def test_fast_path_resumes_after_slow_path_requests(streams, way: Open, node: LocalNode) -> None:
    here = await way()
    requests, hits = node.stats.requests, node.stats.hits[Source.MEMORY]
    reader, writer = await asyncio.open_connection(*here.address)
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
    assert [hit is not None for hit in here.hits] == [True, True, True]  # nobody looks for a posted picture there
    assert node.stats.requests == requests + 4
    assert node.stats.hits[Source.MEMORY] == hits + 4
    await node.lookup.get(FeatureKey(digest_of(PHOTO), OWN), stream="last")  # This reports the pending hits first.
    assert streams == [*["127.0.0.1"] * 4, "last"]  # Batches are not reported.


@pytest.mark.parametrize("seed", range(20))
async def test_responses_do_not_depend_on_packet_boundaries(way: Open, seed: int) -> None:
    rng = random.Random(seed)
    said = b"".join(rng.choices([get().encode(), POST, get(digest=UNKNOWN).encode()], k=6)) + END.encode()
    cuts = (
        sorted(rng.sample(range(len(said)), 4)) if seed % 2 else [at for at in range(len(said)) if is_start(said, at)]
    )
    pieces = [said[start:end] for start, end in itertools.pairwise([0, *cuts, len(said)])]
    here, there = await way(), await way(with_hits=False)
    assert await here.exchange(*pieces) == await there.exchange(*pieces) != b""


def is_start(said: bytes, at: int) -> bool:
    """Whether a request begins there."""
    return at > 0 and said[at:].startswith((b"GET /", b"POST /"))


async def test_hits_are_logged_measured_and_limited(way: Open, tmp_path: Path) -> None:
    log = AccessLog(tmp_path / "log.csv", "camera-1")
    here = await way(access_log=log)
    await here.exchange(get(headers="Connection: close\r\n").encode())
    metrics = await here.exchange(END.replace("healthz", "metrics").encode())
    assert (
        b'edgecache_http_request_seconds_count{method="GET",route="/v1/features/{digest}",status="200"} 1.0' in metrics
    )
    log.write()
    assert (tmp_path / "log.csv").read_text().count(DIGEST) == 2
    full = await way(in_flight_max=0)
    assert b" 503 " in await full.exchange(get().encode(), END.encode())


async def test_version_change_invalidates_parsed_requests(way: Open, node: LocalNode) -> None:
    here = await way()
    assert b" 200 " in await here.exchange(get().encode(), END.encode())
    await node.invalidator.invalidate("edgecache/tiny", "1", immediately=True, by="a test")
    node.store.remove_image(bytes.fromhex(DIGEST))
    assert b" 404 " in await here.exchange(get("?source=local").encode(), END.encode())


async def test_client_that_does_not_read_gets_backpressure(way: Open) -> None:
    here = await way()
    features, mine = npy(np.ones((196, 768), np.float32)), "?encoder=mine&version=1"
    put = f"PUT /v1/features/{DIGEST}{mine} HTTP/1.1\r\n{HOST}Content-Length: {len(features)}\r\n\r\n".encode()
    await here.exchange(put + features, END.encode())
    here.hits.clear()
    _, writer = await asyncio.open_connection(*here.address)
    for _ in range(60):  # 36 MB of answers
        writer.write(get(mine).encode())
        await turns()
    writer.close()
    assert 0 < sum(hit is not None for hit in here.hits) < 60


async def test_idle_connection_closes_after_its_last_hit(way: Open, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "KEEPALIVE_TIMEOUT_S", 0.05)
    here = await way()
    reader, writer = await asyncio.open_connection(*here.address)
    writer.write(get().encode())
    assert (await reader.read()).startswith(b"HTTP/1.1 200 OK")  # and then the end
    writer.close()


async def test_oversized_batch_is_rejected_without_a_traceback(
    way: Open, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("edgecache.node.http.responses.BATCH_BYTES_MAX", 127)
    here = await way()
    assert b" 413 " in await here.exchange(batch(DIGEST).encode(), END.encode())
    assert "fast path failed" not in caplog.text
