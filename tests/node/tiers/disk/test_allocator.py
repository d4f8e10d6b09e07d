"""Draining frees segments for another slot size, and loses no entry."""

import random

import pytest
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.seeds import soaked

from .helpers import MIB, data, key, open_store, wait_until_written


@pytest.mark.slow
@in_virtual_time
async def test_segments_of_unused_size_are_reclaimed() -> None:
    store = await open_store(MemoryDirectory())
    for number in range(110):
        store.put(key(number), data(number))
        await wait_until_written(store)
    for number in range(1000, 13_000):
        store.put(key(number), data(number, 964))
        if number % 500 == 0:
            await wait_until_written(store)
            for recent in 2 * list(range(number - 499, number + 1)):  # S3-FIFO keeps entries that have two hits.
                store.touch(key(recent))
    await store.flush()
    store.check()
    small = sum(key(number) in store for number in range(1000, 13_000))
    assert small > 11_000
    for number in range(12_500, 13_000):
        assert await store.get(key(number)) == data(number, 964)
    await store.close()


@in_virtual_time
async def test_drain_preserves_entry_contents() -> None:
    directory = MemoryDirectory()
    store = await open_store(directory)
    for number in range(90):
        store.put(key(number), data(number))
    await store.flush()
    for number in range(90):
        if number % 6:  # One entry remains in each segment.
            store.remove(key(number))
    await store.flush()
    for number in range(200, 212):
        store.put(key(number), data(number, MIB))
    await store.flush()
    assert store.stats.moved > 0
    store.check()
    for number in range(0, 90, 6):
        assert await store.get(key(number)) == data(number)
    reopened = await open_store(directory.after_process_crash())
    for number in range(0, 90, 6):
        assert await reopened.get(key(number)) == data(number)
    await store.close()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *soaked([2, 3])])
@in_virtual_time
async def test_a_restart_finds_all_entries_wherever_they_moved(seed: int) -> None:
    rng = random.Random(seed)
    directory = MemoryDirectory()
    store = await open_store(directory)
    for number in range(200):
        store.put(key(number), data(number, rng.choice((150_000, 591_000))))
        for _ in range(3):
            store.touch(key(rng.randrange(number + 1)))
        if rng.random() < 0.2:
            await store.flush()
    await store.flush()
    contents = {stored_key: bytes(await store.get(stored_key) or b"") for stored_key in store}
    assert all(contents.values())
    await store.close()
    assert store.stats.moved > 0

    store = await open_store(directory)
    assert {stored_key: bytes(await store.get(stored_key) or b"") for stored_key in store} == contents
    await store.close()


@in_virtual_time
async def test_drain_syncs_a_replacement_before_deleting_the_old_record():
    directory, old, new = MemoryDirectory(), data(1, 100_000), data(2, 50_000)
    store = await open_store(directory, MIB)
    for number in range(4):  # This fills two segments of two slots each.
        store.put(key(number), old)
    await store.flush()
    store.remove(key(1))
    store.remove(key(3))
    store.put(key(4), data(4, 20_000))
    await store.flush()
    store.put(key(0), new)
    await wait_until_written(store)
    store.put(key(5), data(5, 10_000))  # There is no space for a fifth segment.
    await wait_until_written(store)
    assert "segment-00000000" not in directory.names()
    assert key(0) in store
    for crashed in [directory.after_power_cut(random.Random(seed)) for seed in range(10)]:
        restarted = await open_store(crashed, MIB)
        assert await restarted.get(key(0)) in (old, new)
        await restarted.close()
    await store.close()
