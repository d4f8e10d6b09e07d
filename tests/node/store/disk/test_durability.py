"""Acknowledged writes survive a crash while the writer is zeroing slots or draining a segment."""

import asyncio

from edgecache.node.store.disk.threads import NoThreads
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .test_disk import data, key, loaded


@in_virtual_time
async def test_flush_waits_for_a_put_that_is_superseded_during_zeroing(monkeypatch):
    is_zeroing = asyncio.Event()

    async def write_slowly(self, work, *args):
        if work.__name__ == "zero":
            is_zeroing.set()
        await asyncio.sleep(0.01)
        return work(*args)

    monkeypatch.setattr(NoThreads, "write", write_slowly)
    directory = MemoryDirectory()
    store = await loaded(directory)
    for version in (1, 2):
        store.put(key(0), data(version))
        assert await store.flush(key(0))
    await is_zeroing.wait()
    store.put(key(0), data(3))
    asyncio.get_running_loop().call_soon(store.put, key(0), data(4))
    assert await store.flush(key(0))
    restarted = await loaded(directory.reopened())
    assert await restarted.get(key(0)) in (data(3), data(4))
    await restarted.close()
    await store.close()
