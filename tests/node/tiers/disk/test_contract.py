"""The real disk and the twins that simulations use in its place keep the same promises."""

import asyncio
import errno
import os
import random
from hashlib import sha256

import numpy as np
import pytest
from edgecache.common import atomic_write, files, system
from edgecache.common.atomic_write import replacing
from edgecache.common.files import replace_small_file
from edgecache.node.tiers.disk.disk_store import READS_MAX, DiskStore
from edgecache.node.tiers.disk.executors import InlineExecutor, ThreadedExecutor
from edgecache.node.tiers.disk.files import LOCK_FILE, RealDirectory
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, QueryKey
from edgecache.simulations.machines.devices import DEVICES
from edgecache.simulations.machines.disk import ModeledDisk
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.modeled import BodyPool
from edgecache.simulations.machines.virtual_time import in_virtual_time

from benchmarks.storage import tier_workloads
from tests.power_cuts import SyncRecorder
from tests.spies import isolate

from .helpers import open_store

MIB = 1024**2
OLD, NEW = EncoderIdentity.declared("model", "1"), EncoderIdentity.declared("model", "2")


@pytest.fixture
def recorder(tmp_path, monkeypatch):
    """Observe the syncs in `tmp_path / "disk"`."""
    (tmp_path / "disk").mkdir()
    recorder = SyncRecorder(tmp_path / "disk", tmp_path / "records")
    recorder.install(monkeypatch.setattr)
    yield recorder
    recorder.close()


# -- Directory and File -------------------------------------------------------------------------------------------


@pytest.fixture(params=["real", "simulated"])
def directory(request, tmp_path, recorder):
    directory = RealDirectory(tmp_path / "disk") if request.param == "real" else MemoryDirectory()
    yield directory
    directory.close()


@pytest.fixture
def cut_power(directory, recorder, tmp_path_factory):
    """Provide a function that returns the files that are sure to survive a power cut, by name."""

    def cut_power():
        if isinstance(directory, MemoryDirectory):
            first, *others = (read_all(directory.after_power_cut(random.Random(seed))) for seed in range(20))
            return {name: content for name, content in first.items() if all(o.get(name) == content for o in others)}
        remains = recorder.restore(tmp_path_factory.mktemp("cut") / "remains")
        return {path.name: path.read_bytes() for path in remains.iterdir() if path.name != LOCK_FILE}

    return cut_power


def read_all(directory):
    names = [name for name in directory.names() if name != LOCK_FILE]
    return {name: directory.open(name).read(directory.size(name), 0) for name in names}


def create(directory, name, content):
    file = directory.create(name, len(content))
    file.write([content], 0)
    return file


def test_new_file_has_its_size_and_is_zeroed(directory):
    assert directory.create("a", 5000).nbytes == directory.open("a").nbytes == directory.size("a") == 5000
    assert read_all(directory) == {"a": bytes(5000)}


def test_parts_are_written_consecutively_and_the_last_write_wins(directory):
    file = directory.create("a", 10)
    file.write([b"one", memoryview(b"two")], 2)
    directory.open("a").write([b"X"], 4)
    assert file.read(10, 0) == b"\0\0onXtwo\0\0"


def test_read_is_short_only_at_the_end_of_the_file(directory):
    file = create(directory, "a", b"abcdef")
    assert [file.read(4, offset) for offset in (0, 4, 6, 9)] == [b"abcd", b"ef", b"", b""]
    assert file.read_nowait(4, 1) in (None, b"bcde")


def test_create_refuses_a_taken_name_and_keeps_that_file(directory):
    create(directory, "a", b"first")
    with pytest.raises(FileExistsError):
        directory.create("a", 1)
    assert read_all(directory) == {"a": b"first"}


@pytest.mark.parametrize("method", ["open", "size", "remove"])
def test_missing_file_is_not_found(directory, method):
    with pytest.raises(FileNotFoundError):
        getattr(directory, method)("a")
    assert read_all(directory) == {}


def test_rename_replaces_the_target_and_open_files_keep_their_content(directory):
    old, new = create(directory, "a", b"the old one"), create(directory, "b", b"new")
    directory.rename("b", "a")
    new.write([b"N"], 0)
    assert (read_all(directory), old.read(11, 0)) == ({"a": b"New"}, b"the old one")


def test_remove_deletes_one_name_and_its_open_file_stays_readable(directory):
    files = {name: create(directory, name, name.encode()) for name in "cab"}
    directory.remove("b")
    assert (list(read_all(directory)), files["b"].read(1, 0)) == (["a", "c"], b"b")


def test_full_disk_fails_the_creation_and_leaves_no_file(directory, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    directory.free_bytes = 0
    monkeypatch.setattr(os, "posix_fallocate", refuse, raising=False)
    with pytest.raises(OSError, match="No space"):
        directory.create("a", 1)
    assert read_all(directory) == {}


def test_content_is_durable_once_its_file_is_synced(directory, cut_power):
    file = create(directory, "a", b"content")
    directory.sync()
    assert cut_power().get("a") != b"content"
    file.sync()
    assert cut_power() == {"a": b"content"}


def test_creation_rename_and_removal_are_durable_once_the_directory_is_synced(directory, cut_power):
    create(directory, "a", b"content").sync()
    assert cut_power() == {}
    directory.sync()
    assert cut_power() == {"a": b"content"}
    directory.rename("a", "b")
    assert "b" not in cut_power()
    directory.sync()
    assert cut_power() == {"b": b"content"}
    directory.remove("b")
    directory.sync()
    assert cut_power() == {}


def test_failed_sync_is_reported(directory, monkeypatch):
    def fail(_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    file = create(directory, "a", b"content")
    directory.error = errno.EIO
    monkeypatch.setattr(os, "fsync", fail)
    monkeypatch.setattr(os, "fdatasync", fail, raising=False)
    for synced in (file, directory):
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            synced.sync()


def test_real_file_completes_short_reads_and_writes(tmp_path, monkeypatch):
    pread, pwrite = os.pread, os.pwrite
    monkeypatch.setattr(os, "pread", lambda descriptor, nbytes, offset: pread(descriptor, min(nbytes, 2), offset))
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:2], offset))
    monkeypatch.setattr(os, "pwritev", lambda descriptor, parts, offset: pwrite(descriptor, parts[0][:1], offset))
    directory = RealDirectory(tmp_path)
    file = directory.create("a", 9)
    file.write([b"one", memoryview(b"two!")], 1)
    assert (tmp_path / "a").read_bytes() == b"\0onetwo!\0"
    assert (file.read(7, 1), file.read(20, 4)) == (b"onetwo!", b"two!\0")
    directory.close()


def test_real_file_closes_its_descriptor_with_its_last_reference(tmp_path):
    directory = RealDirectory(tmp_path)
    file = directory.create("a", 1)
    descriptor = file.fileno()
    directory.close()
    assert os.fstat(descriptor).st_size == 1
    del file
    with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        os.fstat(descriptor)


# -- small files, which simulations keep in memory and never lose -------------------------------------------------


def replace_by_stream(path, content):
    with replacing(path) as file:
        file.write(content)


@pytest.mark.parametrize("replace", [replace_small_file, replace_by_stream])
def test_replacement_is_synced_before_its_rename_and_durable_on_return(replace, recorder, tmp_path, monkeypatch):
    path, sync, visible = tmp_path / "disk" / "state", os.fsync, []
    replace(path, b"the old content")
    for module in (atomic_write, files, system):
        own_os = isolate(monkeypatch, module, "os")
        monkeypatch.setattr(own_os, "fsync", lambda descriptor: (visible.append(path.read_bytes()), sync(descriptor)))
    replace(path, b"new")
    assert visible == [b"the old content", b"new"]
    assert {file.name: file.read_bytes() for file in recorder.restore(tmp_path / "cut").iterdir()} == {"state": b"new"}


# -- DiskExecutor -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "create_executor", [lambda: ThreadedExecutor(READS_MAX), InlineExecutor], ids=["real", "inline"]
)
async def test_writes_run_one_at_a_time_in_order(create_executor):
    executor, events = create_executor(), []

    def write(number):
        events.append(number)
        sha256(bytes(MIB))  # This releases the GIL, so that a second writer thread would overtake.
        events.append(number)
        return number

    assert await asyncio.gather(*(executor.write(write, number) for number in range(8))) == [*range(8)]
    assert events == sorted(2 * [*range(8)])
    executor.close()


# -- DiskTier -----------------------------------------------------------------------------------------------------


@pytest.fixture(params=["real", "simulated"])
async def tier(request, tmp_path):
    if request.param == "real":
        tier = DiskStore(lambda: RealDirectory(tmp_path), 2 * MIB, threads=ThreadedExecutor(1), entries_max=1000)
        tier.start()
    else:
        tier = ModeledDisk(2 * MIB, max(DEVICES.values(), key=lambda each: each.disk_write_bytes_per_s), BodyPool())
    await tier.ready()
    yield tier
    await tier.close()


def entry(image, encoder=OLD, tokens=4, key_type=FeatureKey):
    """Return the key and the payload of an entry."""
    key = key_type(sha256(b"%d" % image).digest(), encoder)
    values = np.random.default_rng([image, tokens]).standard_normal((tokens, 1024), np.float32)
    return key.packed, memoryview(bytes(payloads.encode(values, key).data))


async def test_put_and_overwrite_are_visible_before_and_after_they_are_written(tier):
    for key, data in (entry(1), entry(1, tokens=9)):
        assert tier.put(key, data)
        for _ in range(2):
            assert (await tier.get(key), list(tier), tier.size_of(key)) == (data, [key], len(data))
            assert tier.entry_version_of(key) == payloads.read_entry_version(data)
            assert await tier.flush(key)
    assert (len(tier), tier.queued_bytes) == (1, 0)
    assert not await tier.flush(entry(2)[0])


@pytest.mark.parametrize("is_written", [False, True])
async def test_deletes_remove_only_their_entries(tier, is_written):
    entries = {(image, encoder): entry(image, encoder) for image in (1, 2) for encoder in (OLD, NEW)}
    for key, data in entries.values():
        tier.put(key, data)
    if is_written:
        await tier.flush()
    assert [tier.remove(entries[1, OLD][0]) for _ in range(2)] == [True, False]
    assert tier.remove_image(sha256(b"2").digest()) == 2
    key, data = entries[1, NEW]
    assert [await tier.get(key) for key, _ in entries.values()] == [None, data, None, None]
    assert await tier.flush()
    assert (list(tier), tier.count_of(OLD.digest), tier.count_of(NEW.digest)) == ([key], 0, 1)


async def test_full_tier_keeps_its_bound_and_reports_each_eviction(tier):
    dropped, keys = [], set()
    tier.drop_listeners.append(dropped.append)
    for image in range(30):
        key, data = entry(image, tokens=100)
        keys.add(key)
        assert tier.put(key, data)
        assert await tier.flush(key)
        assert tier.used_bytes <= tier.capacity_bytes
    assert set(dropped) == keys - set(tier)
    assert tier.evictions == len(dropped) > 0


async def measure_hit_ratio(tier, images, first_counted, data):
    hits = []
    for at, image in enumerate(images.tolist()):
        key = sha256(b"%d" % image).digest() + OLD.digest
        is_hit = key in tier
        if is_hit:
            tier.touch(key)
        else:
            tier.put(key, data)
            await tier.flush()
        if at >= first_counted and image < tier_workloads.ONE_OFF:
            hits.append(is_hit)
    return np.mean(hits)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workload", "ratio_min"),
    [(tier_workloads.playlist, 0.6), (tier_workloads.large_catalog, 0.5), (tier_workloads.kiosk, 0.85)],
)
@in_virtual_time
async def test_real_and_simulated_disks_hit_alike(workload, ratio_min):
    _, data = entry(0, tokens=10)
    real = await open_store(MemoryDirectory(), MIB)
    requests = workload(90, np.random.default_rng(0))
    real_ratio = await measure_hit_ratio(real, *requests, data)
    simulated = ModeledDisk(len(real) * len(data), DEVICES["rpi4"], BodyPool())
    assert await measure_hit_ratio(simulated, *requests, data) == pytest.approx(real_ratio, abs=0.02)
    assert real_ratio > ratio_min


@pytest.mark.parametrize(("key_type", "is_durable"), [(QueryKey, False), (FeatureKey, False), (FeatureKey, True)])
@in_virtual_time
async def test_real_and_simulated_disks_keep_the_same_entries_after_a_loop(key_type, is_durable):
    loop = [entry(image, tokens=1) for image in range(40)]
    later = [entry(image, tokens=1, key_type=key_type) for image in range(10)]
    real = await open_store(MemoryDirectory(), MIB, entries_max=20)
    simulated = ModeledDisk(real.limits.capacity_bytes, DEVICES["rpi4"], BodyPool(), entries_max=20)
    for tier in real, simulated:
        for key, data in 3 * loop:
            if key in tier:
                tier.touch(key)
            else:
                tier.put(key, data)
                await tier.flush()
        for key, data in later:
            tier.put(key, data)
            await tier.flush(key if is_durable else None)
    assert set(simulated) == set(real)
    assert len(real) == 20
    await real.close()
