"""The object backend sends only the requests that it needs, and deletes as much as the store allows."""

import asyncio
from unittest.mock import Mock

import pytest
from edgecache.common.objectstore import names
from edgecache.common.objectstore.pack_table import ROW
from edgecache.node.tiers.cloud import object_backend
from edgecache.node.tiers.cloud.expiry_sweep import ExpirySweep, SweepMark
from edgecache.node.tiers.cloud.object_backend import ObjectBackend
from edgecache.node.tiers.cloud.queue import IMAGE_BATCH_MAX
from edgecache.protocol.payload import EntryVersion
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.common.objectstore.faulty import FaultyObjects
from tests.spies import watch

from .helpers import DECLARED, ENCODER, cloud, object_of, packed, payload, store, versions


async def remove(tier, image, timeout_s=600):
    return (await tier.remove_and_wait([payload(image).key.digest], timeout_s)).total()


@in_virtual_time
async def test_three_listings_cover_every_version_format_and_library_of_a_slow_bucket():
    async with cloud() as (tier, objects):
        entries = [payload(1, encoder) for encoder in versions(200)]
        await store(objects, *entries[:100], kept := payload(2))
        for entry in entries[90:190]:
            await objects.put(names.feature_name_v2(entry.key.packed), entry.data)
        for entry in entries[190:]:
            await packed(objects, entry)
        objects.delay_s = 0.1
        assert (await remove(tier, 1), objects.count("list")) == (200, 3)
        assert [name for name in objects.held if name.startswith(names.FEATURES)] == [object_of(kept)]
        assert (await tier.get(entries[-1].key.packed), await remove(tier, 1)) == (None, 0)


@in_virtual_time
async def test_delete_may_outlast_the_timeout_of_a_write_while_the_store_responds():
    async with cloud() as (tier, objects):
        await store(objects, payload(1), *(payload(2, encoder) for encoder in versions(200)))
        objects.delay_s = 3
        assert (await remove(tier, 1), objects.count("list")) == (1, 3)
        objects.hangs = True
        await remove(tier, 2, timeout_s=120)
        await asyncio.sleep(10)
        assert tier.counters()["delete_error"] == "no response"


@in_virtual_time
async def test_images_share_their_listings_and_each_caller_gets_its_own_count():
    async with cloud() as (tier, objects):
        images = range(2 * IMAGE_BATCH_MAX)
        await store(objects, *map(payload, images[1::2]))
        assert await asyncio.gather(*(remove(tier, image) for image in images)) == [0, 1] * IMAGE_BATCH_MAX
        assert objects.count("list") == 2 * 3


@in_virtual_time
async def test_delete_does_not_rely_on_a_listing_that_began_before_it():
    async with cloud() as (tier, objects):
        await store(objects, payload(1))
        assert await tier.get(payload(3).key.packed) is None
        objects.delay_s = 1
        await remove(tier, 1, timeout_s=1.5)
        objects.delay_s = 0
        await store(objects, payload(2, DECLARED))
        await packed(objects, payload(2))
        assert await remove(tier, 2) == 2


@in_virtual_time
async def test_refused_tombstone_waits_without_delaying_any_standalone_object():
    async with cloud() as (tier, objects):
        await packed(objects, *map(payload, range(5)))
        await store(objects, *map(payload, range(8)))
        objects.failing = {"put"}
        await asyncio.gather(*(remove(tier, image) for image in range(6)))
        await asyncio.sleep(300)
        assert await remove(tier, 6, timeout_s=1) == 1
        assert [name for name in objects.held if name.startswith(names.FEATURES)] == [object_of(payload(7))]
        assert (tier.counters()["queued"], "out of service" in tier.counters()["delete_error"]) == (5, True)
        objects.failing = set()
        await asyncio.sleep(80)
        assert (tier.counters()["queued"], tier.is_failing) == (0, False)
        assert sum(name.startswith(names.REMOVED) for name in objects.held) == 5


@in_virtual_time
async def test_pack_whose_index_does_not_fit_gets_a_tombstone_in_any_case():
    async with cloud(table_bytes_max=ROW.itemsize) as (tier, objects):
        for encoder in versions(3):
            await packed(objects, payload(1, encoder))
        assert (await remove(tier, 2), objects.count("put", names.REMOVED)) == (0, 2)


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
