"""Tests that the node keeps serving when aiohttp lacks a private member that the fast path uses."""

import ast
import inspect
from unittest.mock import Mock

import pytest
from aiohttp import ClientSession, TCPConnector, web
from edgecache.node.api.http import server
from edgecache.node.api.http.app import http_app
from edgecache.node.api.http.fast_path import FAST_PATH, HttpFastPath
from edgecache.protocol.keys import digest_of

from tests.cluster import LocalNode

IMAGE = b"\xff\xd8\xff a photograph"


async def start_without(app: web.Application, member: str | None) -> web.AppRunner:
    """Start a runner, hiding `member` during the startup check only, because aiohttp itself needs it afterwards."""
    initialize = web.RequestHandler.__init__

    def initialize_without_member(handler, *args, **kwargs):
        initialize(handler, *args, **kwargs)
        delattr(handler, member)

    with pytest.MonkeyPatch.context() as patch:
        if member == "_make_server":
            patch.delattr(web.AppRunner, member)
            patch.delattr(web.BaseRunner, member)
        runner = server.http_runner(app)
        patch.undo()
        if member in server.FAST_PATH_MEMBERS:
            patch.setattr(web.RequestHandler, "__init__", initialize_without_member)
        await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    return runner


@pytest.mark.parametrize("member", [None, "_make_server", *server.FAST_PATH_MEMBERS])
async def test_missing_member_disables_fast_path_with_one_warning(node: LocalNode, caplog, member) -> None:
    app = http_app(node)
    app[FAST_PATH] = fast_path = Mock(wraps=app[FAST_PATH])
    runner = await start_without(app, member)
    url = f"http://127.0.0.1:{runner.addresses[0][1]}/v1/features"
    try:
        async with ClientSession(connector=TCPConnector(force_close=True), raise_for_status=True) as session:
            encoded = await (await session.post(url, data=IMAGE)).read()
            assert await (await session.get(f"{url}/{digest_of(IMAGE).hex()}")).read() == encoded
    finally:
        await runner.cleanup()
    assert bool(fast_path.mock_calls) == (member is None)
    warnings = [record.getMessage() for record in caplog.records if record.name == server.__name__]
    assert len(warnings) == (member is not None)
    assert all(member in warning for warning in warnings)


async def test_startup_check_covers_every_private_member_in_use() -> None:
    source = inspect.getsource(server) + inspect.getsource(inspect.getmodule(HttpFastPath))
    used = {node.attr for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Attribute)}
    members = {*dir(web.RequestHandler), *dir(web.Server(Mock()))}
    private = {name for name in members if name.startswith("_") and not name.startswith("__")}
    assert used & private == set(server.FAST_PATH_MEMBERS)
