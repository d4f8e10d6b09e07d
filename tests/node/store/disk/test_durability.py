"""Acknowledged writes survive a crash while the writer is zeroing slots or draining a segment."""

import asyncio
import random

from edgecache.node.store.disk.executors import InlineExecutor
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .test_disk_store import MIB, data, key, open_store, wait_until_written


@in_virtual_time
async def test_flush_waits_for_a_put_that_is_superseded_during_zeroing(monkeypatch):
    is_zeroing = asyncio.Event()

    async def write_slowly(self, work, *args):
        if work.__name__ == "zero":
            is_zeroing.set()
        await asyncio.sleep(0.01)
        return work(*args)

    monkeypatch.setattr(InlineExecutor, "write", write_slowly)
    directory = MemoryDirectory()
    store = await open_store(directory)
    for version in (1, 2):
        store.put(key(0), data(version))
        assert await store.flush(key(0))
    await is_zeroing.wait()
    store.put(key(0), data(3))
    asyncio.get_running_loop().call_soon(store.put, key(0), data(4))
    assert await store.flush(key(0))
    restarted = await open_store(directory.after_process_crash())
    assert await restarted.get(key(0)) in (data(3), data(4))
    await restarted.close()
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
