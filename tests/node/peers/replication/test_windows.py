"""Tests for reading the entries of a bulk transfer."""

import asyncio
from collections import deque
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.peers.replication.copier import Copier, Terms
from edgecache.node.peers.replication.windows import ReadAhead
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.tiers.tiered_store import DISK_TIMEOUT_S
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.messages import Applied
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.factories import new_store
from tests.fakes import FakeTier

ENTRIES = [
    payloads.encode(np.ones((1, 768), np.float32), FeatureKey(bytes([number]) * 32, EncoderIdentity.declared("m", "1")))
    for number in range(30)
]
KEYS = [entry.key.packed for entry in ENTRIES]


def create_store(read_many):
    disk = FakeTier()
    disk.entries = {entry.key.packed: bytes(entry.data) for entry in ENTRIES}
    disk.read_many = AsyncMock(side_effect=read_many)
    return new_store(MemoryStore(1 << 20, LRU()), disk=disk), disk


@in_virtual_time
async def test_one_call_loads_the_part_of_a_window_that_memory_lacks():
    store, disk = create_store(None)
    store.put(ENTRIES[1])
    await ReadAhead(store).load(deque(KEYS), 4 * ENTRIES[0].nbytes)
    disk.read_many.assert_awaited_once_with([KEYS[0], KEYS[2], KEYS[3]])


@in_virtual_time
async def test_hung_disk_delays_one_window_and_takes_one_thread():
    has_recovered = asyncio.Event()

    async def hang(keys):
        await has_recovered.wait()

    store, disk = create_store(hang)
    read_ahead = ReadAhead(store)
    now = asyncio.get_running_loop().time
    started = now()
    for _ in range(3):
        await read_ahead.load(KEYS, 10_000)
    assert (now() - started, disk.read_many.call_count) == (pytest.approx(DISK_TIMEOUT_S), 1)
    has_recovered.set()
    await asyncio.sleep(0.01)
    await read_ahead.load(KEYS, 10_000)
    assert disk.read_many.call_count == 2


@in_virtual_time
async def test_copier_rests_after_loading_a_window_and_sends_only_what_the_store_still_has():
    now = asyncio.get_running_loop().time
    loaded_at = []
    sent = []

    async def read_slowly(keys):
        loaded_at.append(now())
        data = [disk.entries[key] for key in keys]
        await asyncio.sleep(0.2)
        disk.entries.pop(KEYS[0], None)
        return data

    async def receive(node, window, *_, **__):
        sent.extend(entry.key.packed for entry in window)
        return Applied(len(window), 0)

    store, disk = create_store(read_slowly)
    selector = Mock(has=AsyncMock(return_value=set()), put_many=receive)
    selector.peers.is_unreachable.return_value = False
    selector.costs.round_trip_s.return_value = 0.001
    await Copier(selector, store, Mock(moved=0), now).copy("peer", KEYS, Terms(1.0, lambda: True))
    assert sent == KEYS[1:]
    assert np.diff(loaded_at) == pytest.approx([0.4])
