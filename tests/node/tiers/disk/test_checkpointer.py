"""When the disk saves its state, and what a failure to save it means."""

import asyncio
import errno

import pytest
from edgecache.node.tiers.disk import checkpointer, segments
from edgecache.node.tiers.disk.index import DiskIndex
from edgecache.node.tiers.disk.segments import SegmentFiles
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .helpers import MIB, data, open_store
from .small_cache import key


@in_virtual_time
async def test_order_is_saved_only_after_enough_use_and_at_shutdown(monkeypatch):
    async def saves_after(reads):
        saved.clear()
        for number in range(reads):
            store.touch(key(number))
        await asyncio.sleep(checkpointer.SAVE_HISTORY_S + 1)
        return saved

    saved, save = [], SegmentFiles.save_state
    monkeypatch.setattr(SegmentFiles, "save_state", lambda *call: (saved.append(call[1]), save(*call)))
    directory = MemoryDirectory()
    store = await open_store(directory)
    for number in range(16):
        store.put(key(number), memoryview(bytes(100)))
    await store.flush()
    segment_bytes = store.file_bytes
    assert await saves_after(0) == ["history", "order"]
    assert store.file_bytes == segment_bytes + directory.size("history") + directory.size("order")
    assert await saves_after(0) == []
    assert await saves_after(2) == ["history"]
    assert await saves_after(1) == ["history", "order"]
    assert await saves_after(1) == ["history"]
    await store.close()
    assert saved == ["history", "order"]
    store = await open_store(directory)
    assert await saves_after(0) == []
    await store.close()


@in_virtual_time
async def test_order_file_of_a_small_store_stays_within_its_share(monkeypatch):
    limits = []
    monkeypatch.setattr(DiskIndex, "prepare_order_file", lambda index, limit_bytes: limits.append(limit_bytes) or bytes)
    store = await open_store(MemoryDirectory(), 3 * 2**20)
    store.put(key(0), memoryview(bytes(100)))
    await store.close()
    assert limits == [2**20 // segments.HISTORY_SHARE]


@pytest.mark.parametrize(("code", "has_failed"), [(errno.ENOSPC, False), (errno.EIO, True)])
@in_virtual_time
async def test_failure_to_save_the_order_is_a_disk_error_unless_the_disk_is_full(monkeypatch, code, has_failed):
    def fail(files, name, packed, share_bytes):
        raise OSError(code, "failed")

    monkeypatch.setattr(SegmentFiles, "save_state", fail)
    store = await open_store(MemoryDirectory())
    store.put(key(0), memoryview(bytes(100)))
    await store.close()
    assert (store.last_error is not None) == has_failed


@in_virtual_time
async def test_history_is_saved_periodically() -> None:
    directory = MemoryDirectory()
    store = await open_store(directory)
    for number in range(5):
        store.put(key(number), data(number))
    await store.flush()
    await asyncio.sleep(2)
    store.touch(key(0))
    await asyncio.sleep(checkpointer.SAVE_HISTORY_S + 1)
    reopened = await open_store(directory.after_process_crash())
    assert next(await reopened.ranked_keys())[0] == key(0)
    await store.close()


@in_virtual_time
async def test_all_written_bytes_are_counted_and_an_idle_node_writes_none() -> None:
    store = await open_store(MemoryDirectory())
    store.put(key(1), data(1))
    await store.flush()
    assert len(data(1)) < store.written_bytes < len(data(1)) + 500
    await asyncio.sleep(checkpointer.SAVE_HISTORY_S + 1)
    written_bytes = store.written_bytes
    await asyncio.sleep(5 * checkpointer.SAVE_HISTORY_S)
    assert store.written_bytes == written_bytes
    await store.close()


@pytest.mark.parametrize("is_killed", [False, True])
@in_virtual_time
async def test_protection_outlasts_a_restart_and_later_entries_await_review(is_killed):
    async def put(numbers):
        for number in numbers:
            store.put(key(number), memoryview(bytes(20_000)))
        await store.flush()

    directory = MemoryDirectory()
    store = await open_store(directory, 4 * MIB)
    await put(range(10))
    for number in range(5):
        store.set_protected(key(number), True)
    store.set_protected(key(0), False)
    await asyncio.sleep(checkpointer.SAVE_PROTECTION_S_MIN + 1)
    await put([10])
    if is_killed:
        directory = directory.after_process_crash()
    await store.close()
    store = await open_store(directory, 4 * MIB)
    assert [number for number in range(11) if store.is_protected(key(number))] == [1, 2, 3, 4]
    assert [name for names in store.scan_unreviewed() for name in names] == [key(10)] * is_killed
    store.check()
    await store.close()
