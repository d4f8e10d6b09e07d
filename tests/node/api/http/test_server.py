"""Tests for connection limits, timeouts, stopping and malformed HTTP."""

from __future__ import annotations

import asyncio
import gc
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING

import pytest
from aiohttp import web
from edgecache.node.api.http import server as http_server
from edgecache.node.api.http.app import http_app

if TYPE_CHECKING:
    from tests.cluster import LocalNode

    Dial = Callable[[], Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]

REQUEST = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
UPLOAD = b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n"


@pytest.fixture
async def dial(node: LocalNode) -> AsyncIterator[Dial]:
    """Provide `await dial()`, which connects to a server with a limit of two connections."""
    runner = http_server.http_runner(http_app(node), connections_max=2)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    writers: list[asyncio.StreamWriter] = []

    async def connect() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(*runner.addresses[0][:2])
        writers.append(writer)
        return reader, writer

    yield connect
    for writer in writers:
        writer.close()
    await runner.cleanup()


async def status_line(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
    writer.write(REQUEST)
    head = await reader.readuntil(b"\r\n\r\n")
    await reader.readuntil(b"}")
    return head.partition(b"\r\n")[0]


async def test_a_connection_beyond_the_limit_gets_503_and_harms_no_other(
    dial: Dial, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "IDLE_MIN_S", 3600)  # A slow machine must not make the clients idle.
    first, second = await dial(), await dial()
    assert await status_line(*first) == await status_line(*second) == b"HTTP/1.1 200 OK"
    third, _ = await dial()
    refusal = await third.read()
    head, _, body = refusal.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 503 ")
    assert b"Retry-After: 1" in head
    assert json.loads(body)["detail"] == "more than 2 connections"
    assert f"Content-Length: {len(body)}".encode() in head
    assert await status_line(*first) == b"HTTP/1.1 200 OK"
    second[1].close()
    await second[1].wait_closed()
    assert await status_line(*first) == b"HTTP/1.1 200 OK"  # The server has now noticed the close.
    assert await status_line(*await dial()) == b"HTTP/1.1 200 OK"
    gc.collect()
    assert "never retrieved" not in caplog.text  # asyncio would log this for the connection's task.


async def test_new_connection_replaces_the_one_that_has_been_idle_longest(
    dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "IDLE_MIN_S", 0.001)
    first, second = await dial(), await dial()
    assert await status_line(*second) == b"HTTP/1.1 200 OK"
    for _ in range(3):
        await asyncio.sleep(0.01)
        assert await status_line(*first) == b"HTTP/1.1 200 OK"
        newest = await dial()
        assert await status_line(*newest) == b"HTTP/1.1 200 OK"
        assert (await second[0].read()).strip() == b""
        second = newest


async def test_connection_with_a_request_is_never_replaced(dial: Dial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "IDLE_MIN_S", 0.001)
    uploads = [await dial(), await dial()]
    for reader, writer in uploads:
        writer.write(UPLOAD.replace(b"POST /", b"POST /v1/features"))
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 100 ")
    await asyncio.sleep(0.01)
    third, _ = await dial()
    assert (await third.read()).startswith(b"HTTP/1.1 503 ")
    for reader, writer in uploads:
        writer.write(b"body")
        assert (await reader.readline()).startswith(b"HTTP/1.1 ")


async def test_replaced_connections_that_have_not_closed_are_bounded(
    dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "IDLE_MIN_S", 0.001)
    with monkeypatch.context() as slow_close:
        slow_close.setattr(web.RequestHandler, "force_close", lambda handler: None)
        for _ in range(3):
            assert await status_line(*await dial()) == b"HTTP/1.1 200 OK"
            await asyncio.sleep(0.01)
        fourth, _ = await dial()
        assert (await fourth.read()).startswith(b"HTTP/1.1 503 ")


@pytest.mark.parametrize("received", [b"", b"GET / HTTP/1.1\r\nHost: loc"])
async def test_a_connection_without_a_request_is_closed(
    dial: Dial, received: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "FIRST_REQUEST_TIMEOUT_S", 0.02)
    reader, writer = await dial()
    writer.write(received)
    assert await reader.read() == b""


async def test_a_connection_stays_open_after_a_request(dial: Dial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "FIRST_REQUEST_TIMEOUT_S", 0.02)
    active = await dial()
    assert await status_line(*active) == b"HTTP/1.1 200 OK"
    idle, _ = await dial()
    assert await idle.read() == b""  # The timeout has now passed for both connections.
    assert await status_line(*active) == b"HTTP/1.1 200 OK"


async def test_malformed_http_logs_no_traceback(dial: Dial, caplog: pytest.LogCaptureFixture) -> None:
    reader, writer = await dial()
    with caplog.at_level(logging.DEBUG):
        writer.write(b"\x16\x03\x01 this is no HTTP\r\n\r\n")
        assert b" 400 " in await reader.read()
    assert "Traceback" not in caplog.text


@pytest.mark.parametrize(
    ("received", "responded"),
    [
        (b"FOO / HTTP/1.1\r\nHost: localhost\r\n\r\n", "Invalid method encountered: b'FOO / HTTP/1.1'"),
        (b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nX: " + b"y" * 9000 + b"\r\n\r\n", "more than 8190 bytes"),
        (b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nHost: evil\r\n\r\n", "Duplicate 'Host' header"),
        (b"POST /v1/features HTTP/1.1\r\nHost: localhost\r\nContent-Length: -5\r\n\r\n", "Content-Length"),
    ],
)
async def test_malformed_http_gets_problem_details(dial: Dial, received: bytes, responded: str) -> None:
    reader, writer = await dial()
    writer.write(received)
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    assert b" 400 " in head
    assert b"Content-Type: application/problem+json" in head
    assert b"X-Content-Type-Options: nosniff" in head
    assert b"aiohttp" not in head
    problem = json.loads(body)
    assert (problem["status"], problem["title"]) == (400, "Bad Request")
    assert responded in problem["detail"]
    assert len(problem["detail"]) < 300


async def test_disconnect_during_request_logs_no_traceback(dial: Dial, caplog: pytest.LogCaptureFixture) -> None:
    _, writer = await dial()
    with caplog.at_level(logging.DEBUG):
        writer.write(b"POST /v1/features HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\npho")
        await writer.drain()
        other = await dial()
        for _ in range(5):  # Let the server start waiting for the rest.
            assert await status_line(*other) == b"HTTP/1.1 200 OK"
        writer.close()
        await writer.wait_closed()
        for _ in range(5):  # Let the server notice that nothing follows.
            assert await status_line(*other) == b"HTTP/1.1 200 OK"
    assert "Traceback" not in caplog.text


async def test_disconnect_before_response_logs_no_traceback(
    dial: Dial, node: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    node.encoder.gate.clear()
    _, writer = await dial()
    with caplog.at_level(logging.DEBUG):
        writer.write(b"POST /v1/features HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\nphoto")
        await node.encoder.called.wait()
        writer.close()
        await writer.wait_closed()
        other = await dial()
        assert await status_line(*other) == b"HTTP/1.1 200 OK"  # The server has now noticed the close.
        node.encoder.gate.set()
        for _ in range(5):  # Let the server try to respond.
            assert await status_line(*other) == b"HTTP/1.1 200 OK"
    assert "Traceback" not in caplog.text


@pytest.fixture
async def upload() -> AsyncIterator[tuple[web.AppRunner, asyncio.StreamReader, asyncio.StreamWriter]]:
    """A server that echoes a body, and a connection on which it is waiting for the four bytes of one."""

    async def echo(request: web.Request) -> web.Response:
        return web.Response(body=await request.read())

    app = web.Application()
    app.router.add_post("/", echo)
    runner = http_server.http_runner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    reader, writer = await asyncio.open_connection(*runner.addresses[0][:2])
    writer.write(UPLOAD)
    assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
    yield runner, reader, writer
    writer.close()


async def test_upload_finishes_while_the_server_stops(upload) -> None:
    runner, reader, writer = upload
    idle_reader, idle_writer = await asyncio.open_connection(*runner.addresses[0][:2])
    idle_writer.write(UPLOAD + b"idle")
    await idle_reader.readuntil(b"idle")
    stopping = asyncio.create_task(runner.cleanup())
    for _ in range(20):  # The server is now waiting for its connections.
        await asyncio.sleep(0)
    writer.write(b"body")
    assert (await reader.read()).endswith(b"\r\n\r\nbody")
    assert await idle_reader.read() == b""
    await stopping
    idle_writer.close()


async def test_stalled_upload_does_not_keep_the_server_running(upload) -> None:
    runner, reader, _ = upload
    await runner.server.shutdown(0.02)
    assert await reader.read() == b""
    await runner.cleanup()


async def test_upload_that_begins_while_the_server_stops_is_refused(upload) -> None:
    runner, _, writer = upload
    runner.server.pre_shutdown()
    late_reader, late_writer = await asyncio.open_connection(*runner.addresses[0][:2])
    late_writer.write(UPLOAD)
    head = await late_reader.readuntil(b"\r\n\r\n")
    assert (head.startswith(b"HTTP/1.1 503 "), b"Retry-After: 1" in head) == (True, True)
    late_writer.close()
    writer.close()
    await runner.cleanup()
