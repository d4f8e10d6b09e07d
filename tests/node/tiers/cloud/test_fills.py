"""The cloud tier uploads a fill only if the bucket needs it, and accounts for those that it cannot upload."""

import asyncio
import math
import random

from edgecache.node.tiers.cloud import writer
from edgecache.node.tiers.cloud.backlog import UploadBacklog, WaitingFill
from edgecache.node.tiers.cloud.cloud_tier import MISSED_UPLOAD_S, CloudTier
from edgecache.node.tiers.cloud.object_backend import ObjectBackend
from edgecache.node.tiers.cloud.queue import WriteQueue
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.common.objectstore.faulty import FaultyObjects

from .helpers import cloud, object_of, payload, put, until_uploads_pause


@in_virtual_time
async def test_fill_ends_a_cached_miss():
    async with cloud() as (tier, _):
        entry = payload(1)
        assert await tier.get(entry.key.packed) is None
        assert await tier.upload_fill(entry)
        assert await tier.get(entry.key.packed) == entry.data


@in_virtual_time
async def test_fill_replaces_only_the_corrupt_objects_that_are_remembered(monkeypatch):
    monkeypatch.setattr(writer, "CORRUPT_KEYS_MAX", 2)
    async with cloud() as (tier, objects):
        entries = [payload(image, dim=512) for image in range(3)]
        for entry in entries:
            await objects.put(object_of(entry), bytes(entry.data[:-1]) + bytes([entry.data[-1] ^ 1]))
            tier.mark_corrupt(entry.key.packed)
        for entry in entries:
            assert await tier.upload_fill(entry)
        assert [objects.held[object_of(entry)] == entry.data for entry in entries] == [False, True, True]
        objects.calls.clear()
        await tier.upload_fill(entries[1])
        assert objects.count("delete") + objects.count("put") == 0


@in_virtual_time
async def test_fill_waits_for_an_outage_to_end_and_for_a_queued_put_of_its_key():
    async with cloud() as (tier, objects):
        put(tier, payload(1, seed=1))
        assert not await tier.upload_fill(payload(1))
        await tier.flush()
        objects.is_out = True
        assert not await tier.upload_fill(payload(2))
        await until_uploads_pause(tier)
        objects.calls.clear()
        assert not await tier.upload_fill(payload(2))
        assert (objects.calls, tier.counters()["uploads_dropped"]) == ([], 0)


@in_virtual_time
async def test_denied_fill_waits_and_is_reported():
    async with cloud() as (tier, objects):
        objects.denied.add("put")
        await until_uploads_pause(tier)
        counters = tier.counters()
        assert (counters["uploads_dropped"], counters["upload_error"]) == (0, "no right to put")
        assert not counters["read_error"]


@in_virtual_time
async def test_fill_that_is_canceled_in_flight_is_deleted_after_it_lands():
    async with cloud() as (tier, objects):
        objects.delay_s, canceled, kept = 1, payload(1), payload(2)
        uploads = asyncio.gather(tier.upload_fill(canceled), tier.upload_fill(kept))
        await asyncio.sleep(0.5)
        tier.cancel_uploads(canceled.key.digest)
        await uploads
        await tier.flush()
        assert [object_of(entry) in objects.held for entry in (canceled, kept)] == [False, True]


@in_virtual_time
async def test_backlog_that_no_longer_fits_after_a_restart_is_reported_for_an_hour():
    saved, backlog = UploadBacklog(), UploadBacklog(2)
    for image in range(5):
        saved.add(WaitingFill(payload(image).key.packed, 0, True), 0)
    saved.age(math.inf)
    backlog.restore(saved.collect_changes())
    now = asyncio.get_running_loop().time
    backend = ObjectBackend(FaultyObjects(), now)
    tier = CloudTier(backend, now=now, rng=random.Random(1), queue=WriteQueue(), backlog=backlog)
    counters = tier.counters()
    assert (counters["uploads_waiting"], counters["uploads_missed"], counters["is_missing_uploads"]) == (2, 3, 1)
    await asyncio.sleep(MISSED_UPLOAD_S + 1)
    assert not tier.counters()["is_missing_uploads"]
    await tier.close()


@in_virtual_time
async def test_image_delete_finds_a_fill_that_followed_another_nodes_removal_of_its_encoder():
    async with cloud() as (tier, objects):
        other = ObjectBackend(objects, asyncio.get_running_loop().time)
        await tier.upload_fill(payload(1))
        await other.remove_encoder(payload(1).key.encoder.digest)
        for image in 2, 3:
            await tier.upload_fill(payload(image))
        assert (await other.remove_images([payload(2).key.digest])).total() == 1
        assert [object_of(payload(image)) in objects.held for image in (1, 2, 3)] == [False, False, True]
