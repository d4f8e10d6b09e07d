"""Fixtures that serve a FakeNode over HTTP and connect clients and the CLI to it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from aiohttp import TCPConnector
from aiohttp.test_utils import TestClient, TestServer
from aiohttp.web import BaseRunner
from edgecache import Client
from edgecache.client.cli import main as client_cli
from edgecache.node.http.app import http_app
from edgecache.node.http.server import http_runner

from tests.fakes import FakeNode


@pytest.fixture
async def node() -> FakeNode:
    """A node with an encoder and no other members."""
    return FakeNode()


@pytest.fixture
async def bare_node() -> FakeNode:
    """A node that runs no encoder."""
    return FakeNode(own=None)


Serve = Callable[..., Any]


class HttpServer(TestServer):
    """A test server that uses the node's production runner."""

    async def _make_runner(self, **kwargs: Any) -> BaseRunner[Any]:
        return http_runner(self.app)


@pytest.fixture
def is_each_alone() -> bool:
    """Whether each request uses a new connection, which ensures that it reaches the fast path."""
    return False


@pytest.fixture
async def serve(is_each_alone: bool) -> AsyncIterator[Serve]:
    """Provide `await serve(node, **limits)`, which serves `node` on loopback and returns an HTTP client."""
    clients: list[TestClient[Any, Any]] = []

    async def start(node: FakeNode, **limits: Any) -> TestClient[Any, Any]:
        connector = TCPConnector(force_close=is_each_alone)
        client = TestClient(HttpServer(http_app(node, **limits)), connector=connector)
        await client.start_server()
        clients.append(client)
        return client

    yield start
    for client in clients:
        await client.close()


@pytest.fixture
async def client(node: FakeNode, serve: Serve) -> Any:
    """An HTTP client of `node`."""
    return await serve(node)


Connect = Callable[..., Awaitable[Client]]


@pytest.fixture
async def connect(serve: Serve) -> AsyncIterator[Connect]:
    """Provide `await connect(*nodes, **options)`, which returns a client of the first node. The rest are its peers."""
    clients: list[Client] = []

    async def start(*nodes: FakeNode, **options: Any) -> Client:
        urls = [str((await serve(node)).make_url("/")).rstrip("/") for node in nodes]
        for node, url in zip(nodes, urls, strict=True):
            node.http = url
        nodes[0].other_members = [node.cluster()["node"] for node in nodes[1:]]
        clients.append(Client(urls[0], **options))
        return clients[-1]

    yield start
    for client in clients:
        await client.close()


Run = Callable[..., Awaitable[tuple[int, str, str]]]


@pytest.fixture
async def run(node: FakeNode, serve: Serve, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    """Provide `await run(*arguments)`, which runs the CLI and returns its exit status, stdout and stderr."""
    node.http = str((await serve(node)).make_url("/")).rstrip("/")
    monkeypatch.setenv("EDGECACHE_URL", node.http)

    async def call(*arguments: object) -> tuple[int, str, str]:
        try:
            status = await asyncio.to_thread(client_cli.main, [str(argument) for argument in arguments])
        except SystemExit as end:
            status = int(end.code or 0)
        output, errors = capfd.readouterr()
        return status, output, errors

    return call
