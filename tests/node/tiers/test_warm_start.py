"""Tests for warming the memory tier from disk after a restart."""

from __future__ import annotations

import asyncio

import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers.memory.arena import Arena
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.tiers.sweeps import Sweep
from edgecache.node.tiers.tiered_store import TieredStore
from edgecache.node.tiers.warm_start import warm_memory
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.factories import new_store
from tests.node.tiers.disk.helpers import open_store

from .helpers import SIZE, payload


async def tiers_of(directory: MemoryDirectory, entries: int) -> TieredStore:
    return new_store(MemoryStore(entries * SIZE, LRU()), disk=await open_store(directory))


async def populate(directory: MemoryDirectory) -> list[bytes]:
    """Store ten entries on disk and four in memory, and access them in the returned order."""
    tiers = await tiers_of(directory, 4)
    for image in range(10):
        tiers.put(payload(image))
    # Image 8 arrived after 1, so its accesses score higher.
    order = [payload(image).key.packed for image in (3, 8, 1, 5)]
    for key in order:
        await asyncio.sleep(2)
        if tiers.get(key) is None:
            assert await tiers.get_from_disk(key) is not None
        tiers.report_accesses()
    await tiers.close()
    return order


@in_virtual_time
async def test_memory_is_restored_with_its_order_of_eviction() -> None:
    directory = MemoryDirectory()
    order = await populate(directory)
    tiers = await tiers_of(directory.after_process_crash(), 4)
    assert await warm_memory(tiers) == 4
    assert {entry.key.packed for entry in tiers.memory} == set(order)
    victims: list[bytes] = []
    tiers.memory.eviction_listeners.append(lambda evicted: victims.append(evicted.key.packed))
    for image in range(100, 104):
        tiers.put(payload(image))
    assert victims == order
    await tiers.close()


@in_virtual_time
async def test_most_valuable_entries_load_first_without_evictions() -> None:
    directory = MemoryDirectory()
    order = await populate(directory)
    tiers = await tiers_of(directory.after_process_crash(), 3)
    tiers.put(payload(200))
    assert await warm_memory(tiers) == 2
    assert {entry.key.packed for entry in tiers.memory} == {payload(200).key.packed, order[3], order[1]}
    assert tiers.memory.evictions == 0
    await tiers.close()


@pytest.mark.slow
@in_virtual_time
async def test_warm_start_preserves_arena_reserve() -> None:
    directory = MemoryDirectory()
    tiers = await tiers_of(directory, 4)
    for image in range(200):
        tiers.put(payload(image, dim=20_000))
        await asyncio.sleep(0.2)
    hot = [payload(image, dim=20_000).key.packed for image in range(100, 110)]
    for key in hot:
        assert await tiers.get_from_disk(key) is not None
        tiers.report_accesses()
        await asyncio.sleep(1)
    await tiers.close()
    memory = MemoryStore(1 << 20, LRU(), Arena(1 << 20))
    tiers = new_store(memory, disk=await open_store(directory.after_process_crash()))
    loaded = await warm_memory(tiers)
    assert loaded == len(memory) > 40
    assert memory.evictions == 0
    assert memory.utilization > 0.95
    assert {*hot} <= {entry.key.packed for entry in memory}
    await tiers.close()


@in_virtual_time
async def test_warm_start_does_not_overwrite_concurrent_puts() -> None:
    directory = MemoryDirectory()
    await populate(directory)
    tiers = await tiers_of(directory.after_process_crash(), 20)
    warming = asyncio.ensure_future(warm_memory(tiers))
    tiers.put(payload(5, seed=1))
    await warming
    assert tiers.get(payload(5).key.packed) == tiers.peek(payload(5).key.packed)
    entry = tiers.get(payload(5).key.packed)
    assert entry is not None
    assert entry.checksum == payload(5, seed=1).checksum
    await tiers.close()


@pytest.mark.parametrize("steps", range(6))
@in_virtual_time
async def test_entry_that_is_swept_during_its_read_stays_deleted(steps, monkeypatch):
    directory = MemoryDirectory()
    await populate(directory)
    tiers = await tiers_of(directory.after_process_crash(), 20)
    read, has_read = tiers.disk.tier.get, asyncio.Event()

    async def get(key):
        data = await read(key)
        has_read.set()
        return data

    monkeypatch.setattr(tiers.disk.tier, "get_nowait", lambda _: None)  # The page cache is cold.
    monkeypatch.setattr(tiers.disk.tier, "get", get)
    warming = asyncio.ensure_future(warm_memory(tiers))
    await has_read.wait()
    for _ in range(steps):
        await asyncio.sleep(0)
    tiers.sweeps.start(Sweep())
    await warming
    await tiers.sweeps.wait()
    assert len(tiers.memory) == 0
    await tiers.close()


@in_virtual_time
async def test_warm_start_without_disk_loads_nothing() -> None:
    assert await warm_memory(new_store(MemoryStore(SIZE, LRU()))) == 0
