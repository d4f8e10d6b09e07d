"""Tests for resizing a running memory store, in virtual time."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers.memory.arena import Arena
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.tiers.memory.pressure import MemoryLimit, MemoryReading
from edgecache.node.tiers.memory.resizer import MemoryResizer
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import Payload
from edgecache.simulations.machines.virtual_time import in_virtual_time

MIB = 1 << 20
ENCODER = EncoderIdentity.declared("mine", "1")
TEMPLATE = payloads.encode(np.random.default_rng(0).standard_normal((100, 200)), FeatureKey(bytes(32), ENCODER))


def payload(image: int) -> Payload:
    return TEMPLATE.with_key(FeatureKey(image.to_bytes(32, "big"), ENCODER))


class Device:
    """A device with 16 MiB of memory, shared by an 8 MiB store and other processes."""

    def __init__(self) -> None:
        self.memory = MemoryStore(8 * MIB, LRU(), Arena(8 * MIB))
        self.others_bytes = 2 * MIB
        self.resizing = MemoryResizer(self.memory, self.reading)
        self._images = 0

    def reading(self) -> MemoryReading:
        return MemoryReading([MemoryLimit(16 * MIB, self.others_bytes + self.memory.resident_bytes)])

    def fill(self, count: int = 500) -> None:
        for _ in range(count):
            self._images += 1
            self.memory.put(payload(self._images))


@in_virtual_time
async def test_store_shrinks_under_pressure_and_recovers() -> None:
    device = Device()
    watching = asyncio.ensure_future(device.resizing.watch())
    device.fill()
    before, evicted = device.memory.used_bytes, device.memory.evicted["capacity"]
    assert before > 7 * MIB
    device.others_bytes = 12 * MIB
    await asyncio.sleep(3)
    assert device.others_bytes + device.memory.resident_bytes <= 0.9 * 16 * MIB
    assert device.memory.used_bytes > 2 * MIB
    assert device.memory.evicted["pressure"] > 100
    assert device.memory.evicted["capacity"] == evicted
    device.fill()  # Further puts do not grow the store.
    assert device.others_bytes + device.memory.resident_bytes <= 0.9 * 16 * MIB
    device.others_bytes = 2 * MIB
    await asyncio.sleep(30)
    device.fill()
    assert device.memory.used_bytes > 7 * MIB
    device.memory.check()
    watching.cancel()


@in_virtual_time
async def test_an_error_in_one_reading_does_not_stop_the_next(caplog: pytest.LogCaptureFixture) -> None:
    asyncio.get_running_loop().set_exception_handler(None)  # Only log, as a real node does.
    device = Device()
    device.fill()
    capacities: list[int] = []

    def refuse_three_times(capacity_bytes: int) -> None:
        capacities.append(capacity_bytes)
        if len(capacities) <= 3:
            raise OSError(22, "Invalid argument")

    device.resizing.on_resized = refuse_three_times
    watching = asyncio.ensure_future(device.resizing.watch())
    device.others_bytes = 12 * MIB
    await asyncio.sleep(10)
    assert len(capacities) > 3
    assert device.others_bytes + device.memory.resident_bytes <= 0.9 * 16 * MIB
    assert caplog.text.count("Resizing the memory tier failed") == 1
    watching.cancel()


@in_virtual_time
async def test_pinned_memory_is_released_after_sending() -> None:
    device = Device()
    watching = asyncio.ensure_future(device.resizing.watch())
    device.fill()
    in_flight = [entry.data for entry in device.memory][:100]
    device.others_bytes = 15 * MIB
    await asyncio.sleep(3)
    pinned = device.memory.pinned_bytes
    assert pinned > MIB
    assert device.memory.resident_bytes > MIB
    in_flight.clear()
    await asyncio.sleep(1)
    assert device.memory.resident_bytes <= 8 * MIB // 10
    watching.cancel()


@in_virtual_time
async def test_configure_changes_capacity() -> None:
    device = Device()
    device.fill()
    capacities: list[int] = []
    device.resizing.on_resized = capacities.append
    await device.resizing.configure(4 * MIB)
    assert capacities == [4 * MIB]
    assert device.memory.resident_bytes <= 4 * MIB
    assert device.memory.evicted["resized"] > 100
    await device.resizing.configure(12 * MIB)
    device.fill(1000)
    assert device.memory.used_bytes > 11 * MIB
    with pytest.raises(
        InvalidValue, match=f"Memory capacity is {17 * MIB} bytes; it must be between 1250 and {16 * MIB}"
    ):
        await device.resizing.configure(17 * MIB)
    assert device.memory.capacity_bytes == 12 * MIB


@in_virtual_time
async def test_other_tasks_run_while_the_store_shrinks() -> None:
    device = Device()
    device.fill()
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    counting = asyncio.ensure_future(count())
    await device.resizing.configure(MIB)
    counting.cancel()
    assert turns > 4


@pytest.mark.parametrize(("index_mib", "capacity_mib"), [(0.5, 8), (4.5, 4), (100, 0.5)])
@in_virtual_time
async def test_indexes_take_their_memory_from_the_store(index_mib: float, capacity_mib: int) -> None:
    device = Device()
    device.fill()
    device.memory.add_overhead(lambda: int(index_mib * MIB))
    watching = asyncio.ensure_future(device.resizing.watch())
    await asyncio.sleep(3)
    assert device.memory.resident_bytes <= device.memory.capacity_bytes == capacity_mib * MIB
    watching.cancel()


@in_virtual_time
async def test_loan_takes_at_most_half_of_the_store_at_once_and_then_ends() -> None:
    device = Device()
    device.fill()
    await device.resizing.lend(100 * MIB)
    assert device.memory.resident_bytes <= device.memory.capacity_bytes == 4.5 * MIB
    watching = asyncio.ensure_future(device.resizing.watch())
    for capacity_mib in 4.5, 8:
        await asyncio.sleep(20)
        assert device.memory.capacity_bytes == capacity_mib * MIB
    watching.cancel()
