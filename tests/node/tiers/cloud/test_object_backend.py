"""The delete of an image finds all its entries with three listings, and does as much as the store allows."""

import asyncio

from edgecache.common.objectstore import names
from edgecache.node.tiers.cloud import packs
from edgecache.node.tiers.cloud.queue import IMAGE_BATCH_MAX
from edgecache.protocol.keys import EncoderIdentity
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .test_cloud_tier import DECLARED, cloud, object_of, payload
from .test_packs import packed


def versions(count):
    return [EncoderIdentity.declared("function", str(version)) for version in range(count)]


async def store(objects, *entries):
    for entry in entries:
        await objects.put(object_of(entry), entry.data)


async def remove(tier, image, timeout_s=600):
    return await tier.remove_and_wait([payload(image).key.digest], timeout_s)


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
async def test_pack_whose_index_does_not_fit_gets_a_tombstone_in_any_case(monkeypatch):
    monkeypatch.setattr(packs, "LIBRARY_FEATURES_MAX", 1)
    async with cloud() as (tier, objects):
        for encoder in versions(3):
            await packed(objects, payload(1, encoder))
        assert (await remove(tier, 2), objects.count("put", names.REMOVED)) == (0, 2)
