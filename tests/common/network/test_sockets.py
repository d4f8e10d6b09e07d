"""Tests for binding sockets, using loopback on asyncio and uvloop."""

from __future__ import annotations

import asyncio
import errno
import socket

import pytest
from edgecache.common.network import sockets
from edgecache.common.network.base import Address
from edgecache.common.network.sockets import bind_sockets, sockaddr_host
from edgecache.common.network.tcp import TcpNetwork, UdpSockets
from edgecache.compat import aio

from .helpers import LOOPS, NewLoop


def _has_ipv6() -> bool:
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return True
    except OSError:
        return False


needs_ipv6 = pytest.mark.skipif(not _has_ipv6(), reason="this machine has no IPv6")


@needs_ipv6
@LOOPS
def test_wildcard_host_uses_one_port_for_ipv4_and_ipv6(new_loop: NewLoop) -> None:
    async def run() -> None:
        received: asyncio.Queue[tuple[bytes, Address]] = asyncio.Queue()
        network = TcpNetwork()
        server = await network.listen(asyncio.Protocol, ("::", 0))
        endpoint = await network.bind_datagrams(lambda *datagram: received.put_nowait(datagram), server.address)
        port = server.address[1]
        for host in ("127.0.0.1", "::1"):
            await network.connect(asyncio.Protocol, (host, port))
            endpoint.send(b"hello", (host, port))
            assert await aio.wait_for(received.get(), 5) == (b"hello", (host, port))
        endpoint.close()
        server.close()

    with aio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())


@LOOPS
def test_a_datagram_that_cannot_be_sent_raises_nothing(new_loop: NewLoop) -> None:
    async def run() -> None:
        received: asyncio.Queue[bytes] = asyncio.Queue()
        endpoint = await UdpSockets.bind(lambda data, _: received.put_nowait(data), ("127.0.0.1", 0))
        port = endpoint._transports[4].get_extra_info("sockname")[1]
        for host in ("::1", "fe80::1%nowhere", "a.name", "127.0.0.1"):
            endpoint.send(host.encode(), (host, port))
        assert await aio.wait_for(received.get(), 5) == b"127.0.0.1"
        endpoint.close()

    with aio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())


async def test_wildcard_host_falls_back_to_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    class NoIpv6(socket.socket):
        def __init__(self, family: int = socket.AF_INET, *more: int) -> None:
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, "no IPv6 here")
            super().__init__(family, *more)

    monkeypatch.setattr(sockets.socket, "socket", NoIpv6)
    (only,) = await bind_sockets(("::", 0), socket.SOCK_DGRAM)
    assert only.family == socket.AF_INET
    only.close()
    with pytest.raises(OSError, match="no IPv6 here"):
        await bind_sockets(("::1", 0), socket.SOCK_DGRAM)


async def test_a_port_in_use_is_an_error_and_leaves_no_socket_open() -> None:
    (listener,) = await bind_sockets(("127.0.0.1", 0), socket.SOCK_STREAM, 1)
    with pytest.raises(OSError, match="in use") as exc_info:
        await bind_sockets(("127.0.0.1", listener.getsockname()[1]), socket.SOCK_STREAM, 1)
    assert exc_info.value.errno == errno.EADDRINUSE
    listener.close()


def test_scoped_address_includes_scope_id() -> None:
    assert sockaddr_host(("10.0.0.2", 1)) == "10.0.0.2"
    assert sockaddr_host(("fd00::2", 1, 0, 0)) == "fd00::2"
    assert sockaddr_host(("fe80::2", 1, 0, 3)) == "fe80::2%3"
