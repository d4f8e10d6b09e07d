"""Unchanged files are not read again, and changed ones always are."""

import mmap
import multiprocessing
import os
import shutil
import time
from datetime import datetime, timedelta, timezone
from pathlib import Path
from types import SimpleNamespace

import edgecache
import numpy as np
import pytest
from edgecache.cli.indexing import image_files
from edgecache.client.call_keys import image_arguments as sources
from edgecache.client.images import digest_table, known_files, snapshot
from edgecache.client.images.digest_table import FileRecord, FileState
from edgecache.common import file_systems
from edgecache.protocol.keys import digest_of
from PIL import Image

from tests.integrations.fake_client import FakeClient
from tests.spies import isolate

RED, TAN = b"\0red", b"\0tan"
MINE = {"encoder": "mine", "version": "1"}


@pytest.fixture(autouse=True)
def table(monkeypatch, tmp_path):
    """Enable the table, whose path this returns, and make every file seem an hour old."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("EDGECACHE_TRUST_TIMESTAMPS")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(known_files, "time_ns", lambda: time.time_ns() + 3600 * 10**9)
    monkeypatch.setattr("edgecache.client.read_through.read_through.FETCH_TIMEOUT_MIN_S", 30)
    Path("a.jpg").write_bytes(RED)
    return tmp_path / "cache/edgecache/file-digests"


@pytest.fixture
def reliable():
    with open("a.jpg", "rb") as file:
        if not file_systems.has_reliable_change_time(file.fileno()):
            pytest.skip("the temporary directory's file system has no reliable change time")


@pytest.fixture
def reads(monkeypatch):
    """A list that grows whenever `put`, `encode` or `cached` reads a file."""
    calls = []
    monkeypatch.setattr(snapshot, "open", open, raising=False)
    checksums = isolate(monkeypatch, sources, "xxhash")
    for module, name in (image_files, "read_contents"), (snapshot, "open"), (checksums, "xxh3_128"):
        read = getattr(module, name)
        monkeypatch.setattr(
            module, name, lambda *args, read=read, **kwargs: calls.append(args) or read(*args, **kwargs)
        )
    return calls


def wait_for_tick(path):
    """Return once a write would get a later timestamp than `path` has, as it would after a real minute."""
    Path("tick").touch()
    while os.stat("tick").st_ctime_ns <= os.stat(path).st_ctime_ns:
        Path("tick").touch()


def edit(path="a.jpg", data=TAN):
    """Overwrite a file in place and restore its modification time."""
    wait_for_tick(path)
    status = os.stat(path)
    with open(path, "r+b") as file:
        file.write(data)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def replace():
    shutil.copy2("a.jpg", "new.jpg")
    edit("new.jpg")
    os.replace("new.jpg", "a.jpg")


def embed(path):
    return np.frombuffer(Path(path).read_bytes(), np.uint8).astype(np.float32)[None]


@pytest.fixture(params=["put", "encode", "encode_many", "own encode", "own encode_many", "cached"])
async def identify(request, reliable, run, node, connect):
    """Provide `await identify()`, which returns the digest that belongs to one interface's result for a.jpg."""
    cache = await connect(node)
    function = edgecache.cached(
        lambda path: digest_of(Path(path).read_bytes()), name="model", version="1", client=FakeClient()
    )

    async def call():
        if request.param == "put":
            return bytes.fromhex((await run("put", "a.jpg"))[1].removeprefix("sha256:")[:64])
        if request.param == "cached":
            return function("a.jpg")
        options = {"encode": embed, **MINE} if "own" in request.param else {}
        if "many" in request.param:
            return (await cache.encode_many(["a.jpg"], **options))[0].key.digest
        return (await cache.encode("a.jpg", **options)).key.digest

    return call


async def test_file_is_read_again_only_after_it_is_edited_or_replaced(identify, reads):
    for change in edit, replace:
        edit(data=RED)
        assert await identify() == digest_of(RED)
        reads.clear()
        assert (await identify(), reads) == (digest_of(RED), [])
        change()
        assert await identify() == digest_of(TAN)


async def test_recent_file_and_opting_out_leave_no_record(identify, reads, table, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(known_files, "time_ns", lambda: os.stat("a.jpg").st_ctime_ns + 59 * 10**9)
        await identify()
    monkeypatch.setenv("EDGECACHE_TRUST_TIMESTAMPS", "0")
    await identify()
    assert not table.exists()
    monkeypatch.delenv("EDGECACHE_TRUST_TIMESTAMPS")
    await identify()
    monkeypatch.setenv("EDGECACHE_TRUST_TIMESTAMPS", "0")
    reads.clear()
    assert await identify() == digest_of(RED)
    assert reads


async def test_write_to_a_dirty_mapped_page_is_noticed(identify):
    with open("a.jpg", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:  # noqa: ASYNC230
        mapped[:] = RED
        assert await identify() == digest_of(RED)
        wait_for_tick("a.jpg")
        mapped[:] = TAN
        assert await identify() == digest_of(TAN)


async def test_only_put_trusts_other_file_systems(run, node, connect, reads, monkeypatch):
    monkeypatch.setattr(file_systems, "has_reliable_change_time", lambda _: False)
    await run("put", "a.jpg")
    assert ((await run("put", "a.jpg"))[0], len(reads)) == (0, 1)
    for _ in range(2):
        await run("encode", "a.jpg", "-o", "a.npy")
        await (await connect(node)).encode("a.jpg")
    assert len(reads) == 5
    edit()
    assert digest_of(TAN).hex() in (await run("put", "a.jpg"))[1]


@pytest.mark.parametrize("offset", [0, known_files.HEAD_BYTES - 1])
async def test_put_notices_edited_metadata_without_a_change_time(run, reads, monkeypatch, offset):
    def fstat_on_fat(descriptor):
        status = os.fstat(descriptor)
        return SimpleNamespace(
            st_mode=status.st_mode, st_ino=status.st_ino, st_size=status.st_size, st_mtime_ns=0, st_ctime_ns=0
        )

    monkeypatch.setattr(isolate(monkeypatch, known_files, "os"), "fstat", fstat_on_fat)
    data = bytearray(3 * known_files.HEAD_BYTES)
    edit(data=data)
    for _ in range(2):
        assert digest_of(data).hex() in (await run("put", "a.jpg"))[1]
    assert len(reads) == 1
    data[offset] = 1
    edit(data=data)
    assert digest_of(data).hex() in (await run("put", "a.jpg"))[1]


@pytest.mark.parametrize("path", ["/dev/shm", "/proc"])
def test_memory_file_systems_are_not_reliable(path):
    if not os.path.ismount(path):
        pytest.skip(f"{path} is not mounted")
    descriptor = os.open(path, os.O_RDONLY)
    assert not file_systems.has_reliable_change_time(descriptor)
    os.close(descriptor)


def test_file_that_changes_while_it_is_read_is_not_recorded(table):
    with open("a.jpg", "rb") as file:
        opened = known_files.OpenFile(file.fileno(), "a.jpg")
        opened.prepare_to_read()
        edit()
        opened.remember(FileRecord(digest_of(RED)))
    assert not table.exists()


@pytest.mark.parametrize("options", [{}, {"encode": embed, **MINE}])
@pytest.mark.parametrize("is_batch", [False, True])
async def test_known_file_that_changes_before_a_miss_gets_its_new_digest(
    reliable, node, connect, monkeypatch, options, is_batch
):
    def recall_and_edit(path):
        known = recall(path)
        assert known is not None
        edit()
        return known

    cache, recall = await connect(node), snapshot.recall_path
    snapshot._snapshot_file("a.jpg")
    monkeypatch.setattr(snapshot, "recall_path", recall_and_edit)
    features = (
        (await cache.encode_many(["a.jpg"], **options))[0] if is_batch else await cache.encode("a.jpg", **options)
    )
    assert features.key.digest == digest_of(TAN)
    assert not await cache.has(digest_of(RED), **(MINE if options else {}))


async def test_generator_may_overwrite_a_known_file(reliable, node, connect):
    def frames():
        yield "a.jpg"
        edit()
        yield "a.jpg"

    snapshot._snapshot_file("a.jpg")
    results = await (await connect(node)).encode_many(frames())
    assert [features.key.digest for features in results] == [digest_of(RED), digest_of(TAN)]


def test_result_is_not_stored_if_a_known_file_changes_during_the_call(reliable):
    sources.identify_path("a.jpg")
    source = sources.identify_path("a.jpg")
    assert source.is_unchanged()
    edit()
    assert not source.is_unchanged()


async def test_put_encodes_and_labels_a_known_file_whose_features_are_gone(run, node, connect, reads):
    exif = Image.Exif()
    exif[0x0132] = "2020:06:01 12:00:00"
    Image.new("RGB", (8, 8)).save("a.jpg", exif=exif)
    cache = await connect(node)
    await cache.forget((await cache.encode("a.jpg")).key.digest)  # This record lacks the time.
    await run("put", "a.jpg")
    reads.clear()
    assert ((await run("put", "--label", "a.jpg"))[0], reads) == (0, [])
    (entry,) = [entry async for entry in cache.entries()]
    assert [label.time for label in entry.labels] == [datetime(2020, 6, 1, 12).timestamp()]
    await cache.forget(entry.digest)
    assert (await run("put", "--label", "a.jpg"))[0] == 0
    assert [each.labels async for each in cache.entries()] == [entry.labels]


# -- the table --------------------------------------------------------------------------------------------------------


def state_of(number, version=0):
    return FileState(b"path /photos/%d.jpg" % number, 1, 2, version)


def record_of(number):
    return FileRecord(digest_of(b"%d" % number))


def fill(numbers):
    for number in numbers:
        digest_table.put(state_of(number), record_of(number))


def count_hits(numbers):
    found = {number: digest_table.get(state_of(number)) for number in numbers}
    assert all(record in (None, record_of(number)) for number, record in found.items())
    return sum(record is not None for record in found.values())


@pytest.fixture
def one_bucket(monkeypatch):
    monkeypatch.setattr(digest_table, "BUCKETS", 1)


@pytest.mark.parametrize("zone", [None, timezone(-timedelta(hours=3, minutes=30))])
def test_capture_time_keeps_its_zone(zone):
    record = FileRecord(bytes(32), True, datetime(2020, 6, 1, 12, tzinfo=zone))
    digest_table.put(state_of(0), record)
    assert repr(digest_table.get(state_of(0))) == repr(record)


def test_table_is_bounded_private_and_holds_no_paths(one_bucket, table):
    fill(range(100))
    assert count_hits(range(100)) == digest_table.BUCKET_RECORDS
    assert (table.stat().st_size, table.stat().st_mode & 0o777) == (80 * digest_table.BUCKET_RECORDS, 0o600)
    assert b"photos" not in table.read_bytes()


def test_edited_file_replaces_its_own_record(one_bucket):
    fill(range(digest_table.BUCKET_RECORDS))
    for version in range(1, 50):
        digest_table.put(state_of(0, version), record_of(0))
    assert count_hits(range(digest_table.BUCKET_RECORDS)) == digest_table.BUCKET_RECORDS - 1


def test_damage_is_a_miss_and_is_repaired(one_bucket, table):
    fill([0])
    intact = table.read_bytes()
    for index, byte in enumerate(intact):
        for damaged in intact[:index], intact[:index] + bytes([byte ^ 1]) + intact[index + 1 :]:
            table.write_bytes(damaged)
            assert count_hits([0]) == 0
            fill([0])
            assert count_hits([0]) == 1


@pytest.mark.parametrize("obstacle", [os.mkdir, os.mkfifo, lambda path: os.symlink(os.path.abspath("a.jpg"), path)])
def test_anything_else_at_the_path_is_left_alone(table, obstacle):
    table.parent.mkdir(parents=True)
    obstacle(table)
    fill([0])
    assert (count_hits([0]), Path("a.jpg").read_bytes()) == (0, RED)


def test_table_that_others_can_write_is_ignored(table):
    fill([0])
    table.chmod(0o666)
    assert count_hits([0]) == 0


async def test_unwritable_home_costs_only_time(identify):
    os.symlink("a.jpg", "cache")  # Unlike a read-only directory, this also stops root.
    assert [await identify(), await identify()] == 2 * [digest_of(RED)]


def fill_without_space(numbers):
    import resource

    resource.setrlimit(resource.RLIMIT_FSIZE, (120, 120))  # The second record is cut short.
    fill(numbers)


def run_forked(target, *arguments):
    processes = [multiprocessing.get_context("fork").Process(target=target, args=(each,)) for each in arguments]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    assert not any(process.exitcode for process in processes)


def test_failed_writes_keep_the_earlier_records(one_bucket):
    run_forked(fill_without_space, range(5))
    assert count_hits(range(5)) == 1


def test_forked_writers_never_mix_their_records(one_bucket):
    fill([0])
    run_forked(fill, range(300), range(300, 600), range(600, 900))
    assert count_hits(range(900)) == digest_table.BUCKET_RECORDS


def test_only_files_in_which_an_earlier_release_found_no_time_are_read_again(monkeypatch):
    records = [FileRecord(bytes(32)), FileRecord(bytes(32), True, datetime(2020, 6, 1)), FileRecord(bytes(32), True)]
    with monkeypatch.context() as earlier:
        earlier.setattr(digest_table, "_TIME_SEARCH_VERSION", b"")
        for number, record in enumerate(records):
            digest_table.put(state_of(number), record)
    assert [digest_table.get(state_of(number)) for number in range(3)] == [*records[:2], None]
