"""What a client sends to a loopback port, depending on who listens there."""

import os
import sys
from types import SimpleNamespace

import pytest
from aiohttp import web
from edgecache import Client, NoNodeAnswers
from edgecache.client.client import get_core
from edgecache.client.defaults import DefaultUrl
from edgecache.client.transports import http
from edgecache.common.network import local, socket_owners
from edgecache.common.user_namespaces import USERS

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux identifies users")

OWN, SERVICE, NEIGHBOR = os.geteuid(), 901, 41501


async def ask(cache):
    await get_core(cache).http.request("GET", "/healthz", lambda response: response.status)


@pytest.fixture
async def server(monkeypatch):
    """A server on TCP and a Unix socket, whose users a test can set. `arrivals` has the socket of each request."""
    server = SimpleNamespace(arrivals=set(), tcp_user=OWN, unix_user=OWN)

    async def respond(request):
        server.arrivals.add("tcp" if request.remote else "unix")
        response = web.json_response({"status": "alive"})
        response.force_close()
        return response

    runner = web.ServerRunner(web.Server(respond))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    server.unix_site = web.UnixSite(runner, local.http_socket_name(runner.addresses[0]))
    await server.unix_site.start()
    server.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    monkeypatch.setattr(http, "DEFAULT_URL", server.url)
    monkeypatch.setattr(socket_owners, "find_listener", lambda address: server.tcp_user)
    monkeypatch.setattr(socket_owners, "find_peer", lambda connection: server.tcp_user)
    monkeypatch.setattr(local, "peer_credentials", lambda connection: (server.unix_user, set()))
    yield server
    await runner.cleanup()


@pytest.mark.parametrize(
    ("tcp_user", "unix_user", "token", "socket"),
    [
        (OWN, OWN, None, "unix"),
        (SERVICE, SERVICE, None, "unix"),
        (None, SERVICE, None, "unix"),
        (SERVICE, NEIGHBOR, None, "tcp"),
        (SERVICE, SERVICE, "earlier-token", "tcp"),
    ],
)
async def test_unix_socket_is_used_without_a_token_if_the_ports_user_has_bound_it(
    server, tcp_user, unix_user, token, socket
):
    server.tcp_user, server.unix_user = tcp_user, unix_user
    async with Client(token=token) as cache:
        await ask(cache)
    assert server.arrivals == {socket}


@pytest.mark.parametrize("has_netlink", [False, True])
async def test_neighbor_gets_requests_only_if_the_url_was_chosen(server, has_netlink):
    server.tcp_user, server.unix_user = NEIGHBOR if has_netlink else None, NEIGHBOR
    for url in None, DefaultUrl(server.url):
        async with Client(url) as cache:
            with pytest.raises(NoNodeAnswers, match="set EDGECACHE_URL"):
                await ask(cache)
    assert not server.arrivals
    async with Client(server.url) as cache:
        await ask(cache)
    assert server.arrivals == {"unix"}


@pytest.mark.parametrize("user", [None, 65534], ids=["no netlink", "user namespace"])
async def test_sandbox_avoids_an_unidentified_node_that_serves_everyone(server, user, monkeypatch):
    monkeypatch.setattr(USERS, "is_partial", lambda: True)
    server.tcp_user, server.unix_user = user, user or OWN
    async with Client() as cache:
        await ask(cache)
    assert server.arrivals == {"unix"}
    await server.unix_site.stop()
    async with Client() as cache:
        with pytest.raises(NoNodeAnswers, match="cannot tell whose it is"):
            await ask(cache)
    assert server.arrivals == {"unix"}
    async with Client(server.url) as cache:
        await ask(cache)


async def test_neighbor_never_gets_a_token_in_clear_text(server):
    server.tcp_user = NEIGHBOR
    async with Client(server.url, token="earlier-token") as cache:
        with pytest.raises(NoNodeAnswers, match=f"belongs to user {NEIGHBOR}"):
            await ask(cache)
    assert not server.arrivals


@pytest.mark.parametrize("is_command", [False, True])
async def test_running_program_sends_nothing_to_a_neighbor_who_takes_its_nodes_port(server, is_command):
    async with Client(DefaultUrl(server.url) if is_command else None) as cache:
        await ask(cache)
        server.tcp_user = server.unix_user = NEIGHBOR
        server.arrivals.clear()
        with pytest.raises(NoNodeAnswers, match=f"belongs to user {NEIGHBOR}"):
            await cache.encode(b"a photograph")
    assert not server.arrivals
