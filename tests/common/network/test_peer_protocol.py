"""Tests for `PeerProtocol` on asyncio, uvloop and virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from edgecache.common.network import peer_protocol
from edgecache.common.network.base import Address, Network
from edgecache.common.network.peer_connection import PeerConnection, dial
from edgecache.common.network.peer_protocol import WRITE_BUFFER_BYTES, PeerProtocol
from edgecache.common.network.tcp import TcpNetwork
from edgecache.compat import aio
from edgecache.protocol.connection import Event, RequestReceived
from edgecache.protocol.frames import CHUNK_BYTES
from edgecache.protocol.messages import PROTOCOL_VERSION, Found, Get, Hello, Message, Put
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.machines.virtual_time import in_virtual_time

MB = 1024 * 1024


def _uvloop() -> asyncio.AbstractEventLoop:
    loop: asyncio.AbstractEventLoop = pytest.importorskip("uvloop").new_event_loop()
    return loop


LOOPS = pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, _uvloop])
NewLoop = Callable[[], asyncio.AbstractEventLoop]


def _hello(name: str) -> Hello:
    return Hello(PROTOCOL_VERSION, "test", name, "boot", name, "", 0, "", 0, 0)


class StubServer:
    """A stub server that responds with 10 MB for keys that start with "big", and with `bytes_each` otherwise."""

    def __init__(self, bytes_each: int = 100, *, is_silent: bool = False) -> None:
        self.protocols: list[PeerProtocol] = []
        self.asked: list[Message] = []
        self.lost: list[str] = []
        self.pending_bytes_most = 0
        self._bytes_each = bytes_each
        self._is_silent = is_silent

    async def start(self, network: Network, address: Address) -> Address:
        return (await network.listen(self._protocol, address)).address

    def _protocol(self) -> PeerProtocol:
        protocol = PeerProtocol(_hello("b"), is_dialer=False, on_event=self._on_event, on_lost=self._on_lost)
        self.protocols.append(protocol)
        return protocol

    def _on_event(self, protocol: PeerProtocol, event: Event) -> None:
        if isinstance(event, RequestReceived):
            self.asked.append(event.request)
            if isinstance(event.request, Get) and event.request.key == b"wrong":
                protocol.close("a key of 5 bytes")
                return
            if not self._is_silent:
                is_big = isinstance(event.request, Get) and event.request.key.startswith(b"big")
                blob = bytes(10 * MB if is_big else self._bytes_each)
                protocol.connection.send_response(event.stream, Found(), (blob,), len(blob))
                self.pending_bytes_most = max(self.pending_bytes_most, protocol.connection.pending_bytes)

    def _on_lost(self, protocol: PeerProtocol, reason: str) -> None:
        self.lost.append(reason)


async def _dial(network: Network, address: Address) -> PeerConnection:
    return await dial(network, _hello("a"), address)


# On virtual time


@in_virtual_time
async def test_small_response_is_not_blocked_by_large_ones() -> None:
    network, answering = InMemoryNetwork(), StubServer()
    link = await _dial(network.host("a"), await answering.start(network.host("b"), ("b", 1)))
    loop = asyncio.get_running_loop()
    large = [asyncio.ensure_future(link.request(Get(b"big"), 60)) for _ in range(8)]  # This takes 0.7 s at 1 Gbit/s.
    await asyncio.sleep(0.1)
    for _ in range(5):
        asked_at = loop.time()
        answered = await link.request(Get(b"small"), 60)
        assert answered is not None
        assert len(answered.blob) == 100
        # The response waits only for the transport's buffer and the current chunk, not for all 80 MB.
        assert loop.time() - asked_at < 3 * (WRITE_BUFFER_BYTES + CHUNK_BYTES) / LINKS["lan"].up_bytes_per_s
    assert not any(task.done() for task in large)
    for task in large:
        answered = await task
        assert answered is not None
        assert len(answered.blob) == 10 * MB


@in_virtual_time
async def test_large_responses_in_both_directions_do_not_deadlock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peer_protocol, "PENDING_BYTES_MAX", 8 * MB)
    network, answering = InMemoryNetwork(), StubServer(bytes_each=1 * MB)
    link = await _dial(network.host("a"), await answering.start(network.host("b"), ("b", 1)))
    given = bytes(1 * MB)
    asking = [link.request(Get(b"key"), 60) for _ in range(60)]
    asking += [link.request(Put(0), 60, (given,), len(given)) for _ in range(60)]
    answers = await asyncio.gather(*asking)
    assert all(answered is not None and len(answered.blob) == 1 * MB for answered in answers)
    assert not link.protocol.connection.requests_in_flight


@in_virtual_time
async def test_a_peer_that_reads_nothing_does_not_delay_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peer_protocol, "PENDING_BYTES_MAX", 8 * MB)
    network, answering = InMemoryNetwork(), StubServer(bytes_each=1 * MB)
    address = await answering.start(network.host("b"), ("b", 1))
    deaf, honest = await _dial(network.host("deaf"), address), await _dial(network.host("a"), address)
    assert deaf.protocol._transport is not None
    deaf.protocol._transport.pause_reading()
    asking = []
    for _ in range(100):
        asking.append(asyncio.ensure_future(deaf.request(Get(b"key"), 60)))
        await asyncio.sleep(0.02)
    assert not answering.protocols[0]._may_read
    assert len(answering.asked) < 12
    assert await honest.request(Get(b"key"), 1) is not None
    deaf.protocol._transport.resume_reading()
    assert all(answered is not None for answered in await asyncio.gather(*asking))
    assert answering.protocols[0]._may_read


@in_virtual_time
async def test_a_closed_connection_ends_even_if_the_peer_reads_nothing() -> None:
    network, answering = InMemoryNetwork(), StubServer(bytes_each=1 * MB)
    link = await _dial(network.host("a"), await answering.start(network.host("b"), ("b", 1)))
    asking = asyncio.ensure_future(link.request(Get(b"key"), 60))
    await asyncio.sleep(0.005)
    network.cut("a", "b")
    answering.protocols[0].close("enough")
    await asyncio.sleep(peer_protocol.CLOSE_TIMEOUT_S + 0.1)
    assert answering.lost == ["enough"]
    assert answering.protocols[0]._timer is None or answering.protocols[0]._timer.cancelled()
    asking.cancel()


@in_virtual_time
async def test_protocol_error_is_reported_to_peer() -> None:
    network, answering = InMemoryNetwork(), StubServer()
    link = await _dial(network.host("a"), await answering.start(network.host("b"), ("b", 1)))
    assert await link.request(Get(b"wrong"), 60) is None
    assert answering.lost == ["a key of 5 bytes"]
    assert link.lost.is_set()
    assert link.protocol._close_reason == "refused by the peer: 'a key of 5 bytes'"


@in_virtual_time
async def test_requests_after_a_protocol_error_are_ignored() -> None:
    network, answering = InMemoryNetwork(), StubServer()
    link = await _dial(network.host("a"), await answering.start(network.host("b"), ("b", 1)))
    now = asyncio.get_running_loop().time()
    for key in (b"first", b"wrong", b"after"):
        link.protocol.connection.send_request(Get(key), now + 60)
    link.protocol.flush()
    await link.lost.wait()
    assert answering.asked == [Get(b"first"), Get(b"wrong")]


@in_virtual_time
async def test_canceled_request_leaks_no_state() -> None:
    network, answering = InMemoryNetwork(), StubServer(is_silent=True)
    link = await _dial(network.host("a"), await answering.start(network.host("b"), ("b", 1)))
    asking = [asyncio.ensure_future(link.request(Get(b"key"), 60)) for _ in range(100)]
    await asyncio.sleep(0.1)
    for task in asking:
        task.cancel()
    await asyncio.sleep(0.1)
    connection = link.protocol.connection
    assert connection.requests_in_flight == answering.protocols[0].connection.requests_in_flight == 0
    assert connection._abandoned == set()


@in_virtual_time
async def test_response_that_stalls_midway_times_out() -> None:
    network, answering = InMemoryNetwork(), StubServer()
    link = await _dial(network.host("a"), await answering.start(network.host("b"), ("b", 1)))
    asking = asyncio.ensure_future(link.request(Get(b"big"), 0.5))
    await asyncio.sleep(0.02)
    network.cut("a", "b")
    asked_at = asyncio.get_running_loop().time()
    assert await asking is None
    assert asyncio.get_running_loop().time() - asked_at == pytest.approx(0.48, abs=0.01)
    assert link.protocol.connection._arriving_bytes == 0
    await link.lost.wait()  # A connection that stalls in the middle of a response is closed.


# On real sockets


@LOOPS
def test_requests_time_out_at_their_deadline(new_loop: NewLoop) -> None:
    async def scenario() -> None:
        answering = StubServer(is_silent=True)
        link = await _dial(TcpNetwork(), await answering.start(TcpNetwork(), ("127.0.0.1", 0)))
        # uvloop's call_at() returns a different handle type for a time in the past.
        async with aio.timeout(5):
            answers = await asyncio.gather(*(link.request(Get(bytes(64)), wait_s) for wait_s in (0.05, -1.0, 0.0)))
        assert answers == [None, None, None]
        link.protocol.abort("the test is over")

    with aio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario())


@LOOPS
def test_small_responses_interleave_with_large_transfers(new_loop: NewLoop) -> None:
    async def scenario() -> None:
        answering = StubServer()
        link = await _dial(TcpNetwork(), await answering.start(TcpNetwork(), ("127.0.0.1", 0)))
        given = bytes(3 * MB)
        large = [asyncio.ensure_future(link.request(Get(b"big"), 30)) for _ in range(4)]
        large += [asyncio.ensure_future(link.request(Put(0), 30, (given,), len(given))) for _ in range(4)]
        small = [await link.request(Get(b"key"), 30) for _ in range(20)]
        assert all(answered is not None and len(answered.blob) == 100 for answered in small)
        assert sorted(len(a.blob) for a in await asyncio.gather(*large) if a is not None) == 4 * [100] + 4 * [10 * MB]
        link.protocol.close()
        await link.lost.wait()

    with aio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario())


@LOOPS
def test_a_peer_that_reads_nothing_costs_bounded_memory(new_loop: NewLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_protocol, "CLOSE_TIMEOUT_S", 0.05)
    monkeypatch.setattr(peer_protocol, "PENDING_BYTES_MAX", 8 * MB)

    async def scenario() -> None:
        answering = StubServer(bytes_each=1 * MB)
        address = await answering.start(TcpNetwork(), ("127.0.0.1", 0))
        deaf, honest = await _dial(TcpNetwork(), address), await _dial(TcpNetwork(), address)
        deaf.protocol._transport.pause_reading()  # type: ignore[union-attr]
        asking = [asyncio.ensure_future(deaf.request(Get(b"key"), 60)) for _ in range(200)]
        async with aio.timeout(10):
            while answering.pending_bytes_most <= 8 * MB:  # noqa: ASYNC110
                await asyncio.sleep(0.002)
            assert await honest.request(Get(b"key"), 10) is not None
            end = answering.protocols[0]
            assert not end._may_read
            assert end._transport is not None
            assert end._transport.get_write_buffer_size() < 2 * (WRITE_BUFFER_BYTES + CHUNK_BYTES)
            end.close("enough")
            while not answering.lost:  # noqa: ASYNC110
                await asyncio.sleep(0.002)
        assert answering.lost == ["enough"]
        assert end.remote_host in ("127.0.0.1", "?")
        deaf.protocol.abort("the test is over")
        assert await asyncio.gather(*asking) == [None] * 200
        honest.protocol.abort("the test is over")

    with aio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario())
