"""How the writes to a simulated connection reach its other end."""

from __future__ import annotations

import asyncio
import itertools
import random
from dataclasses import replace
from typing import cast

import pytest
from edgecache.simulations.machines.links import LINKS, WHOLE_WRITE_S
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.machines.virtual_time import in_virtual_time

SLOW = replace(LINKS["lan"], up_bytes_per_s=1e6, down_bytes_per_s=1e6)


class Recorder(asyncio.BufferedProtocol):
    def __init__(self) -> None:
        self.data = bytearray()
        self.read_at: list[float] = []
        self.closed = asyncio.Event()
        self._buffer = memoryview(bytearray(1_000_000))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.data += self._buffer[:nbytes]
        self.read_at.append(asyncio.get_running_loop().time())

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()


async def send(network: InMemoryNetwork, target: str, *writes: bytes) -> Recorder:
    """Write to a new connection and close it at once. Return the receiver after the end of the stream."""
    receiver = Recorder()
    await network.host(target).listen(lambda: receiver, (target, 1))
    sender = await network.host("sender").connect(Recorder, (target, 1))
    sender.transport.writelines(writes)
    sender.transport.close()
    await receiver.closed.wait()
    return receiver


@in_virtual_time
async def test_short_write_arrives_whole() -> None:
    receiver = await send(InMemoryNetwork(SLOW), "a", bytes(90_000))
    assert len(receiver.read_at) == 1


@in_virtual_time
async def test_later_writes_and_the_close_follow_the_pieces_of_a_long_write() -> None:
    writes = [random.Random(size).randbytes(size) for size in (10, 500_000, 20, 300_000, 30)]
    receiver = await send(InMemoryNetwork(replace(SLOW, jitter_s=0.01, loss=0.01)), "a", *writes)
    assert receiver.data == b"".join(writes)


@pytest.mark.parametrize("targets", ["a", "abc"])
@in_virtual_time
async def test_long_writes_share_the_link_and_each_makes_steady_progress(targets: str) -> None:
    network = InMemoryNetwork(SLOW)
    for receiver in await asyncio.gather(*(send(network, target, bytes(1_000_000)) for target in targets)):
        assert max(later - earlier for earlier, later in itertools.pairwise([0, *receiver.read_at])) < WHOLE_WRITE_S
        assert receiver.read_at[-1] == pytest.approx(len(targets), rel=0.05)
