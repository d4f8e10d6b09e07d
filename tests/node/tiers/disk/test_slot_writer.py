"""Batches reach their slots or are dropped, and freed slots are overwritten, however they were freed."""

import asyncio
import errno
import random

import pytest
from edgecache.node.tiers.disk.records import HEADER_BYTES
from edgecache.node.tiers.disk.saved_index import INDEX_FILE
from edgecache.node.tiers.disk.segments import SegmentFiles
from edgecache.node.tiers.disk.slot_writer import SPARE_SEGMENTS
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.seeds import soaked

from .helpers import MIB, PausingExecutor, data, key, open_store, wait_until_written


def contains(contents, value):
    return any(bytes(part) in content for content in contents for part in (value[:16], value[-16:]))


@pytest.mark.parametrize("seed", [0, *soaked([1, 2])])
@in_virtual_time
async def test_only_live_entries_remain_after_deletes_overwrites_evictions_and_drains(seed):
    rng, directory, values, files = random.Random(seed), MemoryDirectory(), [], set()
    store = await open_store(directory, MIB)
    for number in range(150):
        values.append(data(number, (40_000, 9_000, 25_000)[number // 50] - rng.randrange(100)))
        store.put(key(rng.randrange(60)), values[-1])
        store.remove(key(rng.randrange(200)))
        await store.flush()
        files.update(map(directory.open, directory.names()))
    live = [bytes(await store.get(name)) for name in store]
    assert store.evictions
    assert len(files) > len(directory.names()), "the scan must include unlinked segments"
    await store.close()
    for value in values:
        assert contains([file.durable for file in files], value) == (bytes(value) in live)


@in_virtual_time
async def test_data_left_by_a_crash_or_an_earlier_release_is_erased_after_a_restart(monkeypatch):
    directory, value = MemoryDirectory(), data(1, 3 * MIB)
    with monkeypatch.context() as patch:
        patch.setattr(SegmentFiles, "zero", lambda self, places: None)
        store = await open_store(directory)
        store.put(key(1), value)
        store.put(key(2), kept := data(2, 3 * MIB))
        await store.flush()
        store.remove(key(1))
        await store.close()
    directory.remove(INDEX_FILE)  # As earlier releases do.
    contents = [directory.open(name).durable for name in directory.names()]
    assert contains(contents, value)
    await (await open_store(directory)).close()
    assert not contains(contents, value)
    assert contains(contents, kept)


@pytest.mark.parametrize("nbytes", [700, 150_000, 3 * MIB])
@pytest.mark.parametrize("is_reused", [False, True])
@in_virtual_time
async def test_slot_that_a_power_cut_left_half_zeroed_is_erased_after_a_restart(monkeypatch, nbytes, is_reused):
    directory, values = MemoryDirectory(), [data(number, nbytes) for number in range(3)]
    store = await open_store(directory)
    for number, value in enumerate(values):
        store.put(key(number), value)
    await store.close()
    with monkeypatch.context() as patch:
        patch.setattr(SegmentFiles, "zero", lambda self, places: None)
        store = await open_store(directory)
        store.remove(key(1))
        await store.flush()
        directory = directory.after_process_crash()
        await store.close()
    contents = [directory.open(name).content for name in directory.names()]
    for content in contents:
        if (offset := content.find(values[1])) > 0:
            content[offset - HEADER_BYTES : offset + 400] = bytes(HEADER_BYTES + 400)
    assert contains(contents, values[1])
    store = await open_store(directory)
    if is_reused:
        store.put(key(9), data(9, nbytes - 16))
    await asyncio.sleep(5)
    assert not contains(contents, values[1])
    assert [await store.get(key(number)) for number in range(3)] == [values[0], None, values[2]]
    store.check()
    await store.close()


@in_virtual_time
async def test_emptied_segments_are_zeroed_and_returned_to_the_file_system():
    directory = MemoryDirectory()
    store = await open_store(directory)
    for number in range(30):
        store.put(key(number), data(number))
    await store.flush()
    files = list(map(directory.open, directory.names()))
    for number in range(1, 30):
        store.remove(key(number))
    await asyncio.sleep(5)
    assert len(directory.names()) == 1 + SPARE_SEGMENTS < len(files)
    assert not any(contains([file.durable for file in files], data(number)) for number in range(1, 30))
    assert await store.get(key(0)) == data(0)
    store.check()
    await store.close()


@in_virtual_time
async def test_power_cut_after_a_checkpoint_loses_nothing_and_the_erasure_resumes():
    directory = MemoryDirectory()
    store = await open_store(directory)
    for number in range(60):
        store.put(key(number), data(0))
    await store.flush()
    for number in range(60):
        store.remove(key(number))
    store.put(key(60), data(60))
    store.set_protected(key(60), True)
    await store.checkpoint()
    remains = directory.after_power_cut(random.Random(0))
    restarted = await open_store(remains)
    assert restarted.unerased_bytes
    assert list(restarted) == [key(60)]
    assert restarted.is_protected(key(60))
    await asyncio.sleep(10)
    assert not contains([remains.open(name).durable for name in remains.names()], data(0))
    await restarted.close()
    await store.close()


@pytest.mark.slow
@in_virtual_time
async def test_enospc_on_write_loses_few_entries() -> None:
    """Simulate a copy-on-write file system such as btrfs, where overwrites need free space."""
    directory = MemoryDirectory()
    store = await open_store(directory)
    for number in range(200):
        store.put(key(number), data(number))
        await wait_until_written(store)
    before = len(store)
    directory.error = errno.ENOSPC
    for number in range(200, 300):
        store.put(key(number), data(number))
        await wait_until_written(store)
    assert len(store) >= before - 2
    store.remove(next(iter(store)))
    assert not await store.flush(), "a restart would lose the delete"
    store.check()
    await store.close()


@in_virtual_time
async def test_entries_that_could_not_be_synced_are_dropped() -> None:
    directory = MemoryDirectory()
    store = await open_store(directory)
    store.put(key(1), data(1))
    await wait_until_written(store)
    directory.error = errno.EIO
    assert not await store.flush(key(1))
    assert key(1) not in store
    store.check()
    await store.close()


@in_virtual_time
async def test_one_batch_cannot_exceed_the_entry_limit():
    store = await open_store(MemoryDirectory(), entries_max=10)
    for number in range(100):
        store.put(key(number), data(number, 100))
    await store.flush()
    store.check()
    assert len(store) == 10
    await store.close()


@pytest.mark.parametrize("flushed", ["never", "while queued", "during the write", "once written"])
@in_virtual_time
async def test_miss_of_a_loop_outlasts_the_next_write_only_if_it_is_durable(flushed) -> None:
    threads = PausingExecutor()
    store = await open_store(MemoryDirectory(), threads=threads)
    keys = [key(number)[:32] + bytes(32) for number in range(130)]  # A loop has one encoder.
    for number in *range(130), *range(10):
        store.put(keys[number], data(number))
        await wait_until_written(store)
    store.put(keys[10], data(10))
    if flushed == "during the write":
        await threads.wait_for_batch()
    if flushed == "once written":
        await wait_until_written(store)
    if flushed != "never":
        assert await store.flush(keys[10])
    await wait_until_written(store)
    store.put(keys[11], data(11))
    await wait_until_written(store)
    assert (keys[10] in store) == (flushed != "never")
    store.check()
    await store.close()


@pytest.mark.parametrize("is_protected", [False, True])
@in_virtual_time
async def test_protection_that_changes_during_the_write_is_kept(is_protected):
    threads = PausingExecutor()
    store = await open_store(MemoryDirectory(), threads=threads)
    store.put(key(1), data(1))
    store.set_protected(key(1), not is_protected)
    await threads.wait_for_batch()
    store.set_protected(key(1), is_protected)
    assert await store.flush(key(1))
    assert store.is_protected(key(1)) == is_protected
    await store.close()
