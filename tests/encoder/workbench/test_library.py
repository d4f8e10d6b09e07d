"""A build stores each image once, keeps its finished work, and stops early only for a broken model."""

import asyncio

import pytest
from edgecache.common.objectstore import names, pack
from edgecache.common.objectstore.base import ObjectStoreError
from edgecache.encoder.workbench.library import FAILURES_LISTED_MAX, LibraryBuilder
from edgecache.encoder.workbench.library_encoder import Entry, UnusableWorker
from edgecache.encoder.workbench.library_inputs import Failure, Hashed, ImageFile
from edgecache.protocol.errors import EdgeCacheError
from edgecache.protocol.keys import digest_of
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.common.objectstore.faulty import FaultyObjects
from tests.encoder.workbench.libraries import IDENTITY, read_entries


class FakeWorkers:
    """Takes a second per batch. A file's name is its content and its payload, and `old>new` changes once hashed."""

    concurrency = 3

    def __init__(self):
        self.encoded = []
        self.is_closed = False

    async def start(self):
        return IDENTITY

    async def hash(self, files):
        return [Hashed(digest_of(file.name.partition(">")[0].encode()), 1) for file in files]

    async def encode(self, files, identity):
        contents = [file.name.rpartition(">")[2] for file in files]
        await asyncio.sleep(3600 if "slow" in contents else 1)
        if "foreign" in contents:
            raise UnusableWorker("another model")
        self.encoded += contents
        return list(map(self.encode_one, contents))

    def encode_one(self, content):
        if content.startswith(("broken", "raise")):
            return Failure("it failed", is_from_model=content.startswith("raise"))
        return Entry(digest_of(content.encode()), content.encode())

    async def close(self):
        self.is_closed = True


@pytest.fixture
def objects():
    return FaultyObjects()


def numbered(word, count):
    return [f"{word} {number}" for number in range(count)]


async def build(objects, *contents, workers=None, **callbacks):
    return await LibraryBuilder(objects, workers or FakeWorkers(), **callbacks).build(list(map(ImageFile, contents)))


def stored(objects):
    entries = read_entries(objects.held)
    assert all(digest == digest_of(payload) for digest, payload in entries.items())
    return {payload.decode() for payload in entries.values()}


@in_virtual_time
async def test_every_image_is_stored_and_full_packs_are_rotated(objects, monkeypatch):
    monkeypatch.setattr(pack, "ENTRIES_MAX", 100)
    objects.delay_s = 10
    stats = await build(objects, *numbered("image", 450))
    assert (stats.images, stats.encoded, stats.there, stats.failed, stats.packs) == (450, 450, 0, 0, 5)
    assert stored(objects) == set(numbered("image", 450))
    assert objects.held[names.descriptor_name(IDENTITY.digest)] == names.serialize_identity(IDENTITY)


@in_virtual_time
async def test_second_run_encodes_only_missing_images(objects):
    await build(objects, *"ab")
    stats = await build(objects, *"abcc", workers=(workers := FakeWorkers()))
    assert (stats.encoded, stats.there, stats.packs, workers.encoded) == (1, 3, 1, ["c"])
    again = await build(objects, *"abc")
    assert (again.encoded, again.there, again.packs) == (0, 3, 0)


@in_virtual_time
async def test_file_that_changes_is_stored_as_it_was_encoded_and_does_not_stand_for_its_duplicate(objects):
    stats = await build(objects, "a>b", "a", "c>b")
    assert (stats.encoded, stats.there, stored(objects)) == (2, 1, {"a", "b"})


@in_virtual_time
async def test_every_failed_file_is_named_even_if_it_is_a_duplicate(objects):
    lines = []
    stats = await build(objects, "good", *["broken"] * 30, on_failure=lines.append)
    assert (stats.encoded, stats.there, stats.failed, lines) == (1, 0, 30, ["broken: it failed"] * 30)
    assert stats.failures == lines[:FAILURES_LISTED_MAX]


@in_virtual_time
async def test_model_that_has_never_worked_stops_the_build_early(objects):
    workers = FakeWorkers()
    with pytest.raises(EdgeCacheError, match="each of the first 32 images"):
        await build(objects, "broken", *numbered("raise", 1000), workers=workers)
    assert len(workers.encoded) < 64


@pytest.mark.parametrize(
    ("earlier", "contents"),
    [
        (["good"], numbered("raise", 100)),
        ([], ["slow", *numbered("raise", 100)]),
        ([], [*numbered("raise", 31), *numbered("broken", 100)]),
    ],
)
@in_virtual_time
async def test_other_failures_never_stop_the_build(objects, earlier, contents):
    await build(objects, *earlier)
    await build(objects, *contents, "last")
    assert "last" in stored(objects)


@in_virtual_time
async def test_unusable_worker_ends_the_build_and_the_work_of_others_is_kept(objects):
    workers = FakeWorkers()
    with pytest.raises(UnusableWorker):
        await build(objects, *numbered("image", 24), "foreign", workers=workers)
    assert (stored(objects), workers.is_closed) == (set(numbered("image", 24)), True)


@in_virtual_time
async def test_interruption_during_an_upload_keeps_finished_work(objects, monkeypatch):
    monkeypatch.setattr(pack, "ENTRIES_MAX", 10)
    objects.delay_s = 10
    run = asyncio.ensure_future(build(objects, *numbered("image", 80), workers=(workers := FakeWorkers())))
    await asyncio.sleep(25)
    assert (objects.count("put", names.PACKS), stored(objects)) == (1, set())
    run.cancel()
    await asyncio.wait([run])
    assert (stored(objects), workers.is_closed) == (set(workers.encoded), True)
    objects.delay_s = 0
    assert (await build(objects, *numbered("image", 80))).encoded == 80 - len(workers.encoded) > 0


@in_virtual_time
async def test_finished_work_is_uploaded_within_ten_minutes_even_if_nothing_else_finishes(objects):
    run = asyncio.ensure_future(build(objects, *numbered("image", 8), "slow"))
    await asyncio.sleep(600)
    assert len(stored(objects)) == 8
    assert (await run).packs == 2


@in_virtual_time
async def test_transient_store_errors_are_retried_and_outage_aborts(objects):
    assert (await build(objects, "a", on_progress=lambda _: setattr(objects, "failures_left", 3))).packs == 1
    with pytest.raises(ObjectStoreError):
        await build(objects, "b", on_progress=lambda _: setattr(objects, "is_out", True))


@in_virtual_time
async def test_corrupt_pack_is_rebuilt(objects):
    await build(objects, "a")
    (name,) = (name for name in objects.held if name.startswith(names.PACKS))
    objects.held[name] = objects.held[name][:-64] + bytes(64)
    assert (await build(objects, "a")).encoded == 1
