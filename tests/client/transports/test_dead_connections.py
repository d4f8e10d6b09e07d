"""Requests whose connection dies while their node keeps working. A socket filter stands in for a firewall."""

import asyncio
import ctypes
import socket
import struct
import sys
from collections import Counter

import pytest
from aiohttp import web
from edgecache import NoNodeAnswers
from edgecache.client.transports import dead_connections, watched_connection
from edgecache.client.transports.http import HttpTransport
from edgecache.common.discovery.interfaces import LocalAddresses
from edgecache.common.network import names
from edgecache.protocol.fences import Fence
from edgecache.protocol.http import CLOCK_HEADER, FENCE_HEADER, LEAD_HEADER

from tests.name_service import NameService
from tests.system.nodes import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="requires socket filters and packet counts")

SO_ATTACH_FILTER = 26
DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # The BPF program "return 0"
HOSTS = "127.0.0.1", "127.0.0.2"
SILENCE_S = 0.05


def drop_packets(sock):
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(DROP_ALL)))


class Server:
    """Responds to /work once `is_ready` is set, and to other requests at once."""

    def __init__(self):
        self.is_ready = asyncio.Event()
        self.is_ready.set()
        self.requests = []
        self.transports = set()

    async def respond(self, request):
        self.transports.add(request.transport)
        self.requests.append(request)
        await request.read()
        if request.path == "/work":
            await self.is_ready.wait()
        return web.json_response({"status": "alive"}, headers={CLOCK_HEADER: "1000", LEAD_HEADER: "0"})

    def count(self, path):
        return Counter(request.path for request in self.requests)[path]

    async def wait_for(self, path, count):
        for _ in range(1000):
            if self.count(path) >= count:
                return
            await asyncio.sleep(0.01)
        pytest.fail(f"{path} got {self.count(path)} of {count} requests")

    def forget_connections(self):
        for transport in self.transports:
            if not transport.is_closing():
                drop_packets(transport.get_extra_info("socket"))
        self.requests.clear()


@pytest.fixture
def service(monkeypatch):
    monkeypatch.setattr(names, "REUSE_FACTOR", 0)
    return NameService(monkeypatch, kiosk=[HOSTS[0]])


@pytest.fixture
async def server():
    server = Server()
    runner = web.ServerRunner(web.Server(server.respond), shutdown_timeout=0.01)
    await runner.setup()
    server.port = 0
    for host in HOSTS:
        await web.TCPSite(runner, host, server.port).start()
        server.port = runner.addresses[0][1]
    yield server
    await runner.cleanup()


@pytest.fixture
async def transport(server, service, monkeypatch):
    """A transport with several idle connections to `server`."""
    monkeypatch.setattr(dead_connections, "SILENCE_S", SILENCE_S)
    transport = HttpTransport(f"http://kiosk:{server.port}", 10)
    await asyncio.gather(*(work(transport) for _ in range(6)))
    server.requests.clear()
    yield transport
    await transport.close()


@pytest.fixture
def own_addresses(monkeypatch):
    """The addresses of a device on which loopback is the network, and whose kernel counts no packets."""
    addresses = set(HOSTS)
    monkeypatch.setattr(watched_connection, "count_delivered", lambda _: None)
    monkeypatch.setattr(watched_connection, "parse_network_address", str)
    monkeypatch.setattr(watched_connection, "get_local_addresses", lambda _: LocalAddresses(all=frozenset(addresses)))
    return addresses


async def work(transport, method="GET", **options):
    return await transport.request(method, "/work", lambda response: response.status, **options)


@pytest.mark.parametrize(("method", "body"), [("GET", None), ("POST", bytes(900_000))], ids=["get", "upload"])
@pytest.mark.parametrize("calls", [1, 8])
async def test_forgotten_connections_fail_no_request(server, transport, method, body, calls):
    server.forget_connections()
    assert await asyncio.gather(*(work(transport, method, body=body) for _ in range(calls))) == [200] * calls
    assert server.count("/work") == calls


async def test_life_on_other_connections_does_not_hide_a_dead_one(server, transport):
    server.forget_connections()
    request = asyncio.ensure_future(work(transport))
    while not request.done():
        transport.traffic.record_life(transport.nodes.own_url, asyncio.get_running_loop().time())
        await asyncio.wait([request], timeout=SILENCE_S / 5)
    assert request.result() == 200


async def test_hang_on_the_socket_spares_the_next_request_the_idle_connections(server, transport):
    server.forget_connections()
    transport.record_hang(transport.nodes.own_url)
    assert await work(transport) == 200


async def test_busy_node_gets_its_request_once_and_no_extra_check(server, transport):
    server.is_ready.clear()
    asyncio.get_running_loop().call_later(6 * SILENCE_S, server.is_ready.set)
    connections = len(server.transports)
    assert await work(transport) == 200
    assert (server.count("/work"), len(server.transports)) == (1, connections)


async def test_request_keeps_its_connection_unless_a_new_one_works(server, service, transport):
    server.forget_connections()
    service.addresses["kiosk"] = ["127.0.0.3"]  # Nothing listens there.
    transport.timeout_s = 8 * SILENCE_S
    with pytest.raises(NoNodeAnswers, match="did not respond"):
        await work(transport)


async def test_request_follows_a_name_to_its_new_address(server, service, own_addresses, transport):
    server.forget_connections()
    service.addresses["kiosk"] = [HOSTS[1]]
    assert await work(transport) == 200


async def test_request_stops_connecting_to_an_address_that_its_name_has_left(server, service, transport):
    with socket.create_server(("127.0.0.3", server.port)) as silent:
        drop_packets(silent)
        service.addresses["kiosk"] = ["127.0.0.3"]
        transport.record_hang("http://another")
        request = asyncio.ensure_future(work(transport))
        await asyncio.to_thread(until, lambda: names.resolver.get_last_addresses("kiosk") == ("127.0.0.3",), "a lookup")
        service.addresses["kiosk"] = [HOSTS[0]]
        assert await request == 200


async def test_write_that_outlives_its_address_is_repeated_once_above_its_fence(server, own_addresses, transport):
    server.is_ready.clear()
    write = asyncio.ensure_future(work(transport, "PUT", body=b"features", write_id=7))
    await server.wait_for("/work", 1)
    own_addresses.clear()
    await server.wait_for("/work", 2)
    await asyncio.sleep(4 * SILENCE_S)
    server.is_ready.set()
    assert await write == 200
    headers = [request.headers[FENCE_HEADER] for request in server.requests if request.path == "/work"]
    original, repeat = (Fence.parse(header, FENCE_HEADER) for header in headers)
    assert (repeat.request, repeat.floor) == (original.request, original.ceiling)
