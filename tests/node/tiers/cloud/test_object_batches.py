"""The object backend sends only the requests that it needs, and its deletes span several batches."""

import asyncio
import math
from unittest.mock import Mock

import pytest
from edgecache.common.objectstore import names
from edgecache.common.objectstore.base import ListedObject
from edgecache.node.tiers.cloud import object_backend
from edgecache.node.tiers.cloud.backlog import FRESH_S, BacklogFiles, UploadBacklog
from edgecache.node.tiers.cloud.expiry_sweep import SKEW_S_MAX, ExpirySweep, SweepMark
from edgecache.node.tiers.cloud.object_backend import ObjectBackend
from edgecache.protocol.payload import EntryVersion
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.common.objectstore.faulty import FaultyObjects
from tests.spies import watch

from .test_backlog import drain, fill
from .test_cloud_tier import ENCODER, object_of, payload


async def backend_with(*entries, **options):
    objects = FaultyObjects()
    for entry in entries:
        await objects.put(object_of(entry), entry.data)
    objects.calls.clear()
    return ObjectBackend(objects, asyncio.get_running_loop().time, **options), objects


@in_virtual_time
async def test_node_that_ignores_libraries_never_lists_them():
    backend, objects = await backend_with(entry := payload(1), reads_libraries=False)
    assert await backend.has(entry.key.packed)
    assert [await backend.get(each.key.packed) for each in (entry, payload(2))] == [entry.data, None]
    assert objects.count("list") == 0


@pytest.mark.parametrize(("dim", "uploads"), [(64, 1), (50_000, 0)])
@in_virtual_time
async def test_only_a_large_put_is_compared_with_the_stored_object(dim, uploads):
    backend, objects = await backend_with(entry := payload(1, dim=dim))
    await backend.put(entry.key.packed, entry.data, 0, must_replace=True)
    assert objects.count("put", object_of(entry)) == uploads


@pytest.mark.parametrize(
    ("stored", "filled", "is_uploaded"), [(5, 0, False), (5, 5, False), (5, 6, True), (0, 0, True)]
)
@in_virtual_time
async def test_fill_never_replaces_a_put_that_is_at_least_as_new(stored, filled, is_uploaded):
    backend, objects = await backend_with(old := payload(1).with_stamp(stored))
    new = payload(1, seed=1).with_stamp(filled)
    assert await backend.put(new.key.packed, new.data, 0, must_replace=False) == is_uploaded
    assert objects.held[object_of(old)] == (new if is_uploaded else old).data


@in_virtual_time
async def test_encoder_is_deleted_in_bounded_batches(monkeypatch):
    monkeypatch.setattr(object_backend, "_DELETE_BATCH_SIZE", 2)
    backend, objects = await backend_with(*map(payload, range(5)))
    deletes = watch(monkeypatch, objects, "delete")
    assert (await backend.remove_encoder(ENCODER.digest), objects.held) == (5, {})
    assert [len(call.args[0]) for call in deletes.call_args_list] == [2, 2, 1]


@in_virtual_time
async def test_expiry_reads_bounded_batches_and_counts_them_all(monkeypatch):
    monkeypatch.setattr(object_backend, "_CONCURRENT_REQUESTS_MAX", 2)
    backend, objects = await backend_with(
        *(payload(image).with_entry_version(EntryVersion(0, 1)) for image in range(5))
    )
    objects.delay_s = 0.1
    assert await backend.expire(ExpirySweep(SweepMark(), 10, 20, lambda created_s: True)) == 5
    assert (objects.held, objects.waiting_max) == ({}, 2)


@in_virtual_time
async def test_purge_treats_an_archived_object_as_one_without_a_stamp():
    backend, objects = await backend_with(archived := payload(1).with_stamp(9))
    objects.open = Mock(side_effect=lambda *_: asyncio.sleep(0))
    assert await backend.purge(ENCODER.digest, lambda version: version.stamp < 5) == 1
    assert names.feature_name(archived.key.packed) not in objects.held


def test_sweep_reads_what_is_due_or_far_in_the_future_and_stops_before_what_has_not_expired():
    sweep = ExpirySweep(start := SweepMark(10, 0), 100, 200, lambda created_s: created_s < 50)
    times_s = [50, 150, 200 + SKEW_S_MAX - 1, 200 + SKEW_S_MAX + 1]
    assert [sweep.select(ListedObject("", 99, time_s)) for time_s in times_s] == [True, False, False, True]
    assert sweep.judge(ListedObject("", 99, times_s[-1]), 20)
    assert not sweep.judge(ListedObject("", 99, times_s[-1]), None)
    assert sweep.end == start
    assert not sweep.judge(ListedObject("", 99, 60), 60)
    assert sweep.end == start


def test_fill_joins_the_backlog_only_after_it_has_waited():
    backlog = UploadBacklog()
    for number in range(3):
        backlog.add(fill(number), 100)
    backlog.finish(backlog.take_fresh(100))
    backlog.take_fresh(100)
    backlog.age(100 + FRESH_S - 1)
    assert not backlog.has_backlog
    backlog.age(100 + FRESH_S)
    restored = UploadBacklog()
    restored.restore(backlog.collect_changes())
    assert sorted(drain(restored)) == [1, 2]


@pytest.mark.parametrize("is_put_back", [False, True])
def test_each_save_lists_a_fill_once_wherever_it_has_moved(is_put_back):
    backlog, saved = UploadBacklog(), {}
    backlog.add(fill(1), 0)
    backlog.age(math.inf)
    saved |= backlog.collect_changes()
    taken = backlog.take_oldest()
    if is_put_back:
        backlog.put_back(taken)
    for _ in range(2):  # The second restart follows a save of the restored backlog.
        saved |= backlog.collect_changes()
        backlog = UploadBacklog()
        backlog.restore({number: content for number, content in saved.items() if content})
        assert len(backlog) == 1


def test_only_numbered_files_are_chunks(tmp_path):
    (tmp_path / "9.corrupt").write_bytes(b"damaged")
    assert BacklogFiles(tmp_path).load() == BacklogFiles(None).load() == {}
