"""TCP, TLS and the simulated network keep the same promises, on each event loop that a node may run on."""

import asyncio
import contextlib
import functools
import random
import socket

import pytest
from edgecache.common.network import tls
from edgecache.common.network.certificates import create_tls_contexts
from edgecache.common.network.cluster_key import ClusterKey
from edgecache.common.network.local import ClientDialer
from edgecache.common.network.tcp import TcpNetwork
from edgecache.common.stats import Stats
from edgecache.compat import aio
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.machines.virtual_time import in_virtual_time

HOST = "127.0.0.1"
KEY = ClusterKey.from_secret(bytes(32))
PATIENCE_S = 20
CHUNK = random.Random(0).randbytes(256 * 1024)


class End(asyncio.BufferedProtocol):
    """One end of a connection, which records what happens to it."""

    def __init__(self):
        self.received = bytearray()
        self.transport = None
        self.is_paused = self.is_lost = False
        self._buffer = memoryview(bytearray(64 * 1024))

    def connection_made(self, transport):
        self.transport = transport

    def get_buffer(self, sizehint):
        return self._buffer

    def buffer_updated(self, nbytes):
        self.received += self._buffer[:nbytes]

    def pause_writing(self):
        self.is_paused = True

    def resume_writing(self):
        self.is_paused = False

    def connection_lost(self, error):
        assert not self.is_lost
        self.is_lost = True


class Endpoints:
    """Opens listeners, connections and datagram sockets on `network`, and closes them with `stack`."""

    def __init__(self, network, stack):
        self.network = network
        self._stack = stack
        self._ends = []
        stack.callback(self._abort_all)

    async def listen(self, port=0):
        server = await self.network.listen(self._create_end, (HOST, port))
        self._stack.callback(server.close)
        return server

    async def connect(self, server=None):
        """Return the dialing and the accepting end of a new connection."""
        server, known = server or await self.listen(), len(self._ends)
        dialing = await self.network.connect(self._create_end, server.address)
        await until(lambda: sum(end.transport is not None for end in self._ends[known:]) == 2)
        [accepting] = [end for end in self._ends[known:] if end is not dialing]
        return dialing, accepting

    async def bind(self):
        """Return a datagram socket, its address and the list of what it receives. It shares a listener's port."""
        for attempts_left in reversed(range(5)):
            address, received = (await self.listen()).address, []
            try:
                datagrams = await self.network.bind_datagrams(lambda *each, into=received: into.append(each), address)
            except OSError:  # The port is free for TCP only.
                if not attempts_left:
                    raise
            else:
                self._stack.callback(datagrams.close)
                return datagrams, address, received

    def _create_end(self):
        self._ends.append(End())
        return self._ends[-1]

    def _abort_all(self):
        for end in self._ends:
            if end.transport is not None and not end.is_lost:
                end.transport.abort()


async def until(condition):
    async with aio.timeout(PATIENCE_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


@functools.cache
def tls_contexts():
    return create_tls_contexts([KEY], "node")


def create_network(kind):
    if kind == "simulated":
        return InMemoryNetwork().host(HOST)
    return TcpNetwork() if kind == "tcp" else tls.TlsNetwork(tls_contexts(), [KEY.datagrams], Stats())


def on(*kinds):
    """Turn `async def test(endpoints)` into a test for each kind of network and, unless it is simulated, each loop."""
    loops = {"asyncio": asyncio.new_event_loop}
    with contextlib.suppress(ImportError):
        import uvloop

        loops["uvloop"] = uvloop.new_event_loop
    cases = [(kind, loop) for kind in kinds for loop in (["virtual"] if kind == "simulated" else loops)]

    def decorate(scenario):
        @pytest.mark.parametrize(("kind", "loop"), cases)
        def test(kind, loop):
            async def run():
                with contextlib.ExitStack() as stack:
                    await scenario(Endpoints(create_network(kind), stack))
                await asyncio.sleep(0.001)  # Transports close their sockets in a callback.

            if kind == "simulated":
                in_virtual_time(run)()
            else:
                with aio.Runner(loop_factory=loops[loop]) as runner:
                    runner.run(run())

        return test

    return decorate


on_every_network = on("simulated", "tcp", "tls")


@on_every_network
async def test_bytes_arrive_in_order_in_both_directions(endpoints):
    ends = await endpoints.connect()
    for end in ends:
        end.transport.write(b"first")
        end.transport.writelines([memoryview(CHUNK), b"between", CHUNK])
        end.transport.write(b"last")
    expected = b"".join([b"first", CHUNK, b"between", CHUNK, b"last"])
    await until(lambda: all(len(end.received) >= len(expected) for end in ends))
    assert all(end.received == expected for end in ends)


@on_every_network
async def test_ends_know_each_others_address(endpoints):
    server = await endpoints.listen()
    dialing, accepting = await endpoints.connect(server)
    assert server.address[1] != 0
    assert dialing.transport.get_extra_info("peername") == server.address
    assert [accepting.transport.get_extra_info(name)[0] for name in ("peername", "sockname")] == [HOST, HOST]


@on_every_network
async def test_close_delivers_what_was_written_and_then_ends_both_sides(endpoints):
    dialing, accepting = await endpoints.connect()
    dialing.transport.write(4 * CHUNK)
    dialing.transport.close()
    assert dialing.transport.is_closing()
    await until(lambda: dialing.is_lost and accepting.is_lost)
    assert accepting.received == 4 * CHUNK


@on_every_network
async def test_abort_ends_both_sides_and_no_other_connection(endpoints):
    server = await endpoints.listen()
    aborted, (dialing, accepting) = await endpoints.connect(server), await endpoints.connect(server)
    aborted[1].transport.abort()
    await until(lambda: all(end.is_lost for end in aborted))
    dialing.transport.write(b"hello")
    await until(lambda: accepting.received == b"hello")


@on_every_network
async def test_reader_that_pauses_stops_the_writer_and_loses_nothing(endpoints):
    writer, reader = await endpoints.connect()
    reader.transport.pause_reading()
    chunks = 0
    while not writer.is_paused:
        assert chunks < 256, "the writer must be paused before 64 MiB are buffered"
        writer.transport.write(CHUNK)
        chunks += 1
        await asyncio.sleep(0.001)
    assert not reader.received
    reader.transport.resume_reading()
    await until(lambda: not writer.is_paused and len(reader.received) >= chunks * len(CHUNK))
    assert reader.received == chunks * CHUNK


@on_every_network
async def test_port_has_one_listener_at_a_time(endpoints):
    server = await endpoints.listen()
    with pytest.raises(OSError, match="in use"):
        await endpoints.listen(server.address[1])
    await endpoints.connect(server)


@on_every_network
async def test_closed_listener_refuses_new_connections_keeps_old_ones_and_frees_its_port(endpoints):
    server = await endpoints.listen()
    dialing, accepting = await endpoints.connect(server)
    server.close()
    dialing.transport.write(b"hello")
    await until(lambda: accepting.received == b"hello")
    await asyncio.sleep(0.001)
    with pytest.raises(ConnectionRefusedError):
        await endpoints.connect(server)
    await endpoints.connect(await endpoints.listen(server.address[1]))  # As a node does that restarts at once.


@on_every_network
async def test_datagrams_keep_their_boundaries_and_name_an_address_for_the_reply(endpoints):
    (first, first_address, replies), (second, second_address, received) = await endpoints.bind(), await endpoints.bind()
    for datagram in (b"one", CHUNK[:1200]):
        first.send(datagram, second_address)
    await until(lambda: len(received) == 2)
    assert set(received) == {(b"one", first_address), (CHUNK[:1200], first_address)}
    second.send(b"reply", received[0][1])
    await until(lambda: replies == [(b"reply", second_address)])


@on_every_network
async def test_closed_datagram_socket_is_silent_and_harms_no_sender(endpoints):
    closed, closed_address, missed = await endpoints.bind()
    (sender, _, _), (_, address, received) = await endpoints.bind(), await endpoints.bind()
    closed.close()
    closed.send(b"from the closed socket", address)
    sender.send(b"to the closed socket", closed_address)
    await asyncio.sleep(0.01)
    sender.send(b"hello", address)
    await until(lambda: received)
    assert ([data for data, _ in received], missed) == ([b"hello"], [])


@on("tcp", "tls")
async def test_small_writes_are_not_delayed(endpoints):
    """The simulated network has no Nagle algorithm, which can hold a write back for 40 ms."""
    for end in await endpoints.connect():
        assert end.transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@on("tls")
async def test_dial_to_a_frozen_process_times_out(endpoints):
    with socket.create_server((HOST, 0)) as frozen, pytest.MonkeyPatch.context() as patch:
        patch.setattr(tls, "HANDSHAKE_TIMEOUT_S", 0.05)
        with pytest.raises(ConnectionAbortedError):
            await aio.wait_for(endpoints.network.connect(End, frozen.getsockname()), PATIENCE_S)


@on("tls")
async def test_canceled_dial_closes_its_socket(endpoints):
    loop = asyncio.get_running_loop()
    with socket.create_server((HOST, 0)) as frozen:
        frozen.setblocking(False)
        dialing = asyncio.ensure_future(endpoints.network.connect(End, frozen.getsockname()))
        accepted, _ = await loop.sock_accept(frozen)
        with accepted:
            assert await loop.sock_recv(accepted, 1)
            dialing.cancel()
            async with aio.timeout(tls.HANDSHAKE_TIMEOUT_S - 1):
                while await loop.sock_recv(accepted, 4096):
                    pass


@pytest.mark.timeout(PATIENCE_S)
def test_blocking_client_times_out_on_a_frozen_process():
    with socket.create_server((HOST, 0)) as frozen, ClientDialer().connect_blocking(frozen.getsockname(), 0.05) as sock:
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        with pytest.raises((BlockingIOError, TimeoutError)):
            sock.recv(1)
