"""Tests that the node keeps serving when aiohttp lacks the private method that the connection limit uses."""

from aiohttp import ClientSession, web
from edgecache.node.api.http import server
from edgecache.node.api.http.app import http_app


async def test_missing_method_disables_the_connection_limit_with_one_warning(node, caplog, monkeypatch):
    with monkeypatch.context() as patch:
        patch.delattr(web.AppRunner, "_make_server")
        patch.delattr(web.BaseRunner, "_make_server")
        runner = server.http_runner(http_app(node))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        async with ClientSession(raise_for_status=True) as session:
            await session.get(f"http://127.0.0.1:{runner.addresses[0][1]}/healthz")
    finally:
        await runner.cleanup()
    (warning,) = [record.getMessage() for record in caplog.records if record.name == server.__name__]
    assert "_make_server" in warning
