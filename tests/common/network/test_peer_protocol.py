"""Tests for `PeerProtocol` on asyncio, uvloop and virtual time."""

from __future__ import annotations

import asyncio
import socket
import sys

import pytest
from edgecache.common.network import peer_protocol
from edgecache.common.network.peer_protocol import WRITE_BUFFER_BYTES
from edgecache.common.network.tcp import TcpNetwork
from edgecache.compat import aio
from edgecache.protocol.frames import CHUNK_BYTES
from edgecache.protocol.messages import Get, Put
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.spies import isolate

from .helpers import LOOPS, MB, NewLoop, StubServer, dial_stub

# On virtual time


@in_virtual_time
async def test_small_response_is_not_blocked_by_large_ones() -> None:
    network, server = InMemoryNetwork(), StubServer()
    connection = await dial_stub(network.host("a"), await server.start(network.host("b"), ("b", 1)))
    loop = asyncio.get_running_loop()
    large = [
        asyncio.ensure_future(connection.request(Get(b"big"), 60)) for _ in range(8)
    ]  # This takes 0.7 s at 1 Gbit/s.
    await asyncio.sleep(0.1)
    for _ in range(5):
        started = loop.time()
        response = await connection.request(Get(b"small"), 60)
        assert response is not None
        assert len(response.blob) == 100
        # The response waits only for the transport's buffer and the current chunk, not for all 80 MB.
        assert loop.time() - started < 3 * (WRITE_BUFFER_BYTES + CHUNK_BYTES) / LINKS["lan"].up_bytes_per_s
    assert not any(task.done() for task in large)
    for task in large:
        response = await task
        assert response is not None
        assert len(response.blob) == 10 * MB


@in_virtual_time
async def test_large_responses_in_both_directions_do_not_deadlock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peer_protocol, "PENDING_BYTES_MAX", 8 * MB)
    network, server = InMemoryNetwork(), StubServer(response_bytes=1 * MB)
    connection = await dial_stub(network.host("a"), await server.start(network.host("b"), ("b", 1)))
    blob = bytes(1 * MB)
    requests = [connection.request(Get(b"key"), 60) for _ in range(60)]
    requests += [connection.request(Put(0), 60, (blob,), len(blob)) for _ in range(60)]
    responses = await asyncio.gather(*requests)
    assert all(response is not None and len(response.blob) == 1 * MB for response in responses)
    assert not connection.protocol.connection.requests_in_flight


@in_virtual_time
async def test_a_peer_that_reads_nothing_does_not_delay_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peer_protocol, "PENDING_BYTES_MAX", 8 * MB)
    network, server = InMemoryNetwork(), StubServer(response_bytes=1 * MB)
    address = await server.start(network.host("b"), ("b", 1))
    stalled, healthy = await dial_stub(network.host("deaf"), address), await dial_stub(network.host("a"), address)
    assert stalled.protocol._transport is not None
    stalled.protocol._transport.pause_reading()
    requests = []
    for _ in range(100):
        requests.append(asyncio.ensure_future(stalled.request(Get(b"key"), 60)))
        await asyncio.sleep(0.02)
    assert not server.protocols[0]._may_read
    assert len(server.requests) < 12
    assert await healthy.request(Get(b"key"), 1) is not None
    stalled.protocol._transport.resume_reading()
    assert all(response is not None for response in await asyncio.gather(*requests))
    assert server.protocols[0]._may_read


@in_virtual_time
async def test_a_closed_connection_ends_even_if_the_peer_reads_nothing() -> None:
    network, server = InMemoryNetwork(), StubServer(response_bytes=1 * MB)
    connection = await dial_stub(network.host("a"), await server.start(network.host("b"), ("b", 1)))
    request = asyncio.ensure_future(connection.request(Get(b"key"), 60))
    await asyncio.sleep(0.005)
    network.cut("a", "b")
    server.protocols[0].close("enough")
    await asyncio.sleep(peer_protocol.CLOSE_TIMEOUT_S + 0.1)
    assert server.lost == ["enough"]
    assert server.protocols[0]._timer is None or server.protocols[0]._timer.cancelled()
    request.cancel()


@in_virtual_time
async def test_protocol_error_is_reported_to_peer() -> None:
    network, server = InMemoryNetwork(), StubServer()
    connection = await dial_stub(network.host("a"), await server.start(network.host("b"), ("b", 1)))
    assert await connection.request(Get(b"wrong"), 60) is None
    assert server.lost == ["a key of 5 bytes"]
    assert connection.lost.is_set()
    assert connection.protocol._close_reason == "refused by the peer: 'a key of 5 bytes'"


@in_virtual_time
async def test_requests_after_a_protocol_error_are_ignored() -> None:
    network, server = InMemoryNetwork(), StubServer()
    connection = await dial_stub(network.host("a"), await server.start(network.host("b"), ("b", 1)))
    now = asyncio.get_running_loop().time()
    for key in (b"first", b"wrong", b"after"):
        connection.protocol.connection.send_request(Get(key), now + 60)
    connection.protocol.flush()
    await connection.lost.wait()
    assert server.requests == [Get(b"first"), Get(b"wrong")]


@in_virtual_time
async def test_canceled_request_leaks_no_state() -> None:
    network, server = InMemoryNetwork(), StubServer(is_unresponsive=True)
    peer = await dial_stub(network.host("a"), await server.start(network.host("b"), ("b", 1)))
    requests = [asyncio.ensure_future(peer.request(Get(b"key"), 60)) for _ in range(100)]
    await asyncio.sleep(0.1)
    for task in requests:
        task.cancel()
    await asyncio.sleep(0.1)
    connection = peer.protocol.connection
    assert connection.requests_in_flight == server.protocols[0].connection.requests_in_flight == 0
    assert connection._abandoned == set()


@in_virtual_time
async def test_response_that_stalls_midway_times_out() -> None:
    network, server = InMemoryNetwork(), StubServer()
    connection = await dial_stub(network.host("a"), await server.start(network.host("b"), ("b", 1)))
    request = asyncio.ensure_future(connection.request(Get(b"big"), 0.5))
    await asyncio.sleep(0.02)
    network.cut("a", "b")
    started = asyncio.get_running_loop().time()
    assert await request is None
    assert asyncio.get_running_loop().time() - started == pytest.approx(0.5, abs=0.01)  # Since the last byte.
    assert connection.protocol.connection._arriving_bytes == 0
    await connection.lost.wait()  # A connection that stalls in the middle of a response is closed.


# On real sockets


@LOOPS
def test_requests_time_out_at_their_deadline(new_loop: NewLoop) -> None:
    async def scenario() -> None:
        server = StubServer(is_unresponsive=True)
        connection = await dial_stub(TcpNetwork(), await server.start(TcpNetwork(), ("127.0.0.1", 0)))
        # uvloop's call_at() returns a different handle type for a time in the past.
        async with aio.timeout(5):
            responses = await asyncio.gather(
                *(connection.request(Get(bytes(64)), wait_s) for wait_s in (0.05, -1.0, 0.0))
            )
        assert responses == [None, None, None]
        connection.protocol.abort("the test is over")

    with aio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario())


@LOOPS
def test_small_responses_interleave_with_large_transfers(new_loop: NewLoop) -> None:
    async def scenario() -> None:
        server = StubServer()
        connection = await dial_stub(TcpNetwork(), await server.start(TcpNetwork(), ("127.0.0.1", 0)))
        blob = bytes(3 * MB)
        large = [asyncio.ensure_future(connection.request(Get(b"big"), 30)) for _ in range(4)]
        large += [asyncio.ensure_future(connection.request(Put(0), 30, (blob,), len(blob))) for _ in range(4)]
        small = [await connection.request(Get(b"key"), 30) for _ in range(20)]
        assert all(response is not None and len(response.blob) == 100 for response in small)
        assert sorted(len(a.blob) for a in await asyncio.gather(*large) if a is not None) == 4 * [100] + 4 * [10 * MB]
        connection.protocol.close()
        await connection.lost.wait()

    with aio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario())


@LOOPS
def test_a_peer_that_reads_nothing_costs_bounded_memory(new_loop: NewLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_protocol, "CLOSE_TIMEOUT_S", 0.05)
    monkeypatch.setattr(peer_protocol, "PENDING_BYTES_MAX", 8 * MB)

    async def scenario() -> None:
        server = StubServer(response_bytes=1 * MB)
        address = await server.start(TcpNetwork(), ("127.0.0.1", 0))
        stalled, healthy = await dial_stub(TcpNetwork(), address), await dial_stub(TcpNetwork(), address)
        stalled.protocol._transport.pause_reading()  # type: ignore[union-attr]
        requests = [asyncio.ensure_future(stalled.request(Get(b"key"), 60)) for _ in range(200)]
        async with aio.timeout(10):
            while server.pending_bytes_peak <= 8 * MB:  # noqa: ASYNC110
                await asyncio.sleep(0.002)
            assert await healthy.request(Get(b"key"), 10) is not None
            protocol = server.protocols[0]
            assert not protocol._may_read
            assert protocol._transport is not None
            assert protocol._transport.get_write_buffer_size() < 2 * (WRITE_BUFFER_BYTES + CHUNK_BYTES)
            protocol.close("enough")
            while not server.lost:  # noqa: ASYNC110
                await asyncio.sleep(0.002)
        assert server.lost == ["enough"]
        assert protocol.remote_host in ("127.0.0.1", "?")
        stalled.protocol.abort("the test is over")
        assert await asyncio.gather(*requests) == [None] * 200
        healthy.protocol.abort("the test is over")

    with aio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario())


@LOOPS
@pytest.mark.skipif(sys.platform != "linux", reason="reads the options of Linux")
@pytest.mark.parametrize("has_options", [True, False])
def test_keepalive_is_enabled_where_the_platform_has_it(new_loop: NewLoop, has_options, monkeypatch) -> None:
    if not has_options:
        del isolate(monkeypatch, peer_protocol, "socket").TCP_KEEPIDLE

    async def run() -> None:
        connection = await dial_stub(TcpNetwork(), await StubServer().start(TcpNetwork(), ("127.0.0.1", 0)))
        connection.protocol.enable_keepalive(61)
        sock = connection.protocol._transport.get_extra_info("socket")
        assert bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)) == has_options
        assert (sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 61) == has_options
        connection.protocol.close()

    with aio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())
