"""Tests the HTTP transport with non-node servers, hung nodes, queued calls and multiple event loops."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import numpy as np
import pytest
from edgecache import Client, InvalidValue, NoNodeAnswers, Refused
from edgecache.client.read_through import EAGER_UPLOAD_BYTES_MAX
from edgecache.client.transports import http as client_nodes
from edgecache.protocol.errors import EdgeCacheError
from edgecache.protocol.keys import digest_of

PHOTO = b"\xff\xd8\xff a photograph"
DIGEST = digest_of(PHOTO)
MINE: Any = {"encoder": "mine", "version": "1"}
HTML = b"Content-Type: text/html\r\nContent-Length: 5\r\n\r\n"
JSON = b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%b"
ALIVE = b"HTTP/1.1 200 OK\r\n" + JSON % (19, b'{"status": "alive"}')
NO_FEATURES = b"HTTP/1.1 404 Not Found\r\nContent-Type: application/problem+json\r\nContent-Length: 0\r\n\r\n"

Respond = Callable[[bytes], Awaitable[bytes]]


async def read_request(reader: asyncio.StreamReader) -> bytes:
    """Its head; the body is left behind."""
    head = await reader.readuntil(b"\r\n\r\n")
    for line in head.lower().splitlines():
        if line.startswith(b"content-length:"):
            await reader.readexactly(int(line.partition(b":")[2]))
    return head


@asynccontextmanager
async def server(respond: Respond) -> AsyncIterator[str]:
    """The url of something that gives `respond(head)` to each request, whatever that is."""
    under_way: list[asyncio.Task[None]] = []

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            writer.write(await respond(await read_request(reader)))

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        under_way.append(asyncio.ensure_future(talk(reader, writer)))

    listening = await asyncio.start_server(accept, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
    finally:
        listening.close()
        for task in under_way:
            task.cancel()
        await asyncio.gather(*under_way, return_exceptions=True)


def always(response: bytes) -> Respond:
    async def respond(head: bytes) -> bytes:
        return response if not head.startswith(b"HEAD") else response.partition(b"\r\n\r\n")[0] + b"\r\n\r\n"

    return respond


async def hang(head: bytes) -> bytes:
    await asyncio.sleep(3600)
    return b""


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 200 OK\r\n" + HTML + b"hello",
        b"HTTP/1.1 404 Not Found\r\n" + HTML + b"hello",
        b"HTTP/1.1 502 Bad Gateway\r\n" + HTML + b"hello",
        b"HTTP/1.1 302 Found\r\nLocation: /login\r\n" + HTML + b"hello",
        *(b"HTTP/1.1 200 OK\r\n" + JSON % (len(json), json) for json in (b"{}", b"[]", b"null", b'{"copies": NaN}')),
        *(b"HTTP/1.1 200 OK\r\n" + JSON % (len(json), json) for json in (b'{"node": 5}', b'{"forgotten": "x"}')),
    ],
)
async def test_response_from_non_node_server_is_rejected(response: bytes) -> None:
    async with server(always(response)) as url, Client(url) as cache:
        for call in (
            cache.get(DIGEST), cache.get_many([DIGEST]), cache.has(DIGEST), cache.forget(DIGEST), cache.encode(PHOTO),
            cache.put(DIGEST, np.ones((2, 3)), **MINE), cache.invalidate("mine"), cache.cluster(), cache.stats(),
            cache.members(),
        ):  # fmt: skip
            with pytest.raises(NoNodeAnswers, match=url):
                await call


async def within(seconds: float, call: Awaitable[Any]) -> Any:
    """What `call` returns, or the error that it ends with; no later than some time after its deadline."""
    begun = time.monotonic()
    try:
        return await call
    except EdgeCacheError as error:
        return error
    finally:
        assert time.monotonic() - begun < seconds + 0.5


async def test_hung_membership_refresh_does_not_delay_the_result() -> None:
    async def respond(head: bytes) -> bytes:
        return await hang(head) if b"/v1/cluster" in head else NO_FEATURES

    async with server(respond) as url, Client(url, timeout_s=0.1) as cache:
        assert await within(0.1, cache.get(DIGEST)) is None


async def test_discovery_stops_at_the_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    searches = 0

    async def nobody(timeout_s: float) -> list[tuple[str, str]]:
        nonlocal searches
        searches += 1
        return []

    monkeypatch.setattr("edgecache.common.discovery.mdns.find_nodes", nobody)
    monkeypatch.setattr(client_nodes, "CONNECT_TIMEOUT_S", 0.2)
    async with server(hang) as url:
        monkeypatch.setattr(client_nodes, "DEFAULT_URL", url)
        async with Client(timeout_s=0.1) as cache:
            ends = await asyncio.gather(*(within(0.1, cache.get(DIGEST)) for _ in range(20)))
            assert {type(end) for end in ends} == {NoNodeAnswers}
        async with Client(timeout_s=5.0) as cache:
            ends = await asyncio.gather(*(within(0.4, cache.get(DIGEST)) for _ in range(20)))
            assert {type(end) for end in ends} == {NoNodeAnswers}
            assert type(await within(0.0, cache.get(DIGEST))) is NoNodeAnswers  # nobody waits twice
    assert searches <= 2


@pytest.mark.parametrize(("code", "reason"), [(b"", "is required"), (b', error="invalid_token"', "is invalid")])
async def test_invalid_and_missing_tokens_give_different_errors(code: bytes, reason: str) -> None:
    refusal = NO_FEATURES.replace(
        b"404 Not Found\r\n", b'401 Unauthorized\r\nWWW-Authenticate: Bearer realm="edgecache"%b\r\n' % code
    )
    async with server(always(refusal)) as url, Client(url) as cache:
        with pytest.raises(Refused, match=reason):
            await cache.has(DIGEST)


async def test_two_tokens_share_one_deadline() -> None:
    async def refuse(head: bytes) -> bytes:
        await asyncio.sleep(0.3)
        return NO_FEATURES.replace(b"404 Not Found", b"401 Unauthorized")

    async with server(refuse) as url:
        nodes = client_nodes.HttpTransport(url, 0.4, ["former", "new"])
        assert type(await within(0.4, nodes.request("GET", "/", lambda answer: answer))) is NoNodeAnswers
        await nodes.close()


def test_use_from_another_event_loop_raises() -> None:
    async def get(cache: Client) -> Any:
        return await cache.get(DIGEST)

    async def story() -> None:
        async with server(always(NO_FEATURES)) as url:
            cache = Client(url)
            assert await get(cache) is None
            with pytest.raises(RuntimeError, match="belongs to the event loop"):
                await asyncio.to_thread(asyncio.run, get(cache))
            assert await get(cache) is None
            await cache.close()

    asyncio.run(story())


async def test_queued_calls_do_not_mark_the_node_as_hung(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_nodes, "SLOW_REQUESTS_MAX", 2)
    monkeypatch.setattr(client_nodes, "HEALTH_CHECK_INTERVAL_S", 0.05)
    under_way, most = 0, 0

    async def respond(head: bytes) -> bytes:
        nonlocal under_way, most
        if b"/healthz" in head:
            return ALIVE
        if not head.startswith(b"POST"):
            return NO_FEATURES
        under_way += 1
        most = max(most, under_way)
        await asyncio.sleep(0.1)
        under_way -= 1
        return NO_FEATURES

    photos = [PHOTO + bytes([number]) + bytes(EAGER_UPLOAD_BYTES_MAX) for number in range(20)]
    async with server(respond) as url, Client(url) as cache:
        encodes = [asyncio.ensure_future(cache.encode(photo)) for photo in photos]
        await asyncio.sleep(0.1)
        assert await within(0.1, cache.get(DIGEST)) is None  # a question need not wait for them
        ends = await asyncio.gather(*encodes, return_exceptions=True)
    assert {type(end) for end in ends} == {Refused}  # which is this server's answer, and not that it hangs
    assert most == 2


async def test_stalled_client_does_not_mark_the_node_as_hung(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_nodes, "HEALTH_CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(client_nodes, "CONNECT_TIMEOUT_S", 0.2)
    looked = 0

    async def respond(head: bytes) -> bytes:
        nonlocal looked
        if b"/healthz" in head:
            looked += 1
            if looked == 1:
                time.sleep(0.4)  # noqa: ASYNC251 - server and client are this program
            return ALIVE
        await asyncio.sleep(0.6)
        return NO_FEATURES

    async with server(respond) as url, Client(url) as cache:
        assert await cache.get(DIGEST) is None
    assert looked > 1


async def test_timeout_error_reports_time_spent_queued(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def respond(head: bytes) -> bytes:
        if b"/healthz" in head:
            return ALIVE
        return await hang(head) if head.startswith(b"POST") else NO_FEATURES

    async with server(respond) as url:
        for encodes_max, reason in (
            (1, "did not respond within 0.1 s"),
            (0, "^timed out after 0.1 s queued behind this client's other calls$"),  # as if others took all turns
        ):
            monkeypatch.setattr(client_nodes, "SLOW_REQUESTS_MAX", encodes_max)
            async with Client(url, timeout_s=0.1) as cache:
                with pytest.raises(NoNodeAnswers, match=reason):
                    await cache.encode(PHOTO)
                assert await cache.get(DIGEST) is None


@pytest.mark.parametrize("method", ["HEAD", "POST"])
@pytest.mark.parametrize("looks", [3, 100])
async def test_client_waits_for_a_slow_but_healthy_node(
    method: str, looks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_nodes, "HEALTH_CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(client_nodes, "CONNECT_TIMEOUT_S", 0.3)
    looked = 0

    async def respond(head: bytes) -> bytes:
        nonlocal looked
        if b"/healthz" in head:
            looked += 1
            return ALIVE if looked <= looks else await hang(head)
        if head.startswith(method.encode()):  # it waits for a slow cloud, or for its encoder
            await asyncio.sleep(0.3 if looks == 100 else 3600)
        return NO_FEATURES

    async with server(respond) as url, Client(url) as cache:
        end = await within(1.0, cache.has(DIGEST) if method == "HEAD" else cache.encode(PHOTO))
        if looks == 100:
            assert end is False if method == "HEAD" else type(end) is Refused
            assert await cache.has(DIGEST) is False
        else:
            assert "did not respond within" in str(end)
            assert "was skipped after a recent timeout" in str(await within(0.0, cache.has(DIGEST)))


async def test_request_is_retried_on_a_stale_connection() -> None:
    requests = 0

    async def answer_once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal requests
        for response in (NO_FEATURES, b""):
            await read_request(reader)
            requests += 1
            writer.write(response)
        writer.close()

    listening = await asyncio.start_server(answer_once, "127.0.0.1", 0)
    async with listening, Client(f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}") as cache:
        for _ in range(2):
            assert await cache.get_many([DIGEST]) == {}
    assert requests == 3


def test_password_in_url_is_rejected_without_echoing_it() -> None:
    with pytest.raises(InvalidValue, match="token") as refused:
        Client("http://me:secret@127.0.0.1:7440")
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize(("header", "seconds"), [("2", 2.0), ("", None), ("Fri, 31 Dec 2027 23:59:59 GMT", None)])
def test_refused_carries_retry_after(header: str, seconds: float | None) -> None:
    headers = {"Content-Type": "application/problem+json", "Retry-After": header}
    refusal = client_nodes.HttpResponse(503, headers, b'{"detail": "its process ended"}').to_error()
    assert (str(refusal), refusal.retry_after_s) == ("its process ended (503)", seconds)
