"""Tests for reading packs through the cloud tier."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from unittest.mock import Mock

import pytest
from edgecache.common.objectstore import names
from edgecache.common.objectstore.base import FileAccessDenied, ObjectStoreError
from edgecache.common.objectstore.pack_table import ROW
from edgecache.node.tiers.cloud import packs
from edgecache.node.tiers.cloud.cloud_tier import CloudTier
from edgecache.node.tiers.cloud.object_backend import ObjectBackend
from edgecache.node.tiers.cloud.packs import REFRESH_S, RETRY_S
from edgecache.node.tiers.cloud.queue import WriteQueue
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .helpers import ENCODER, cloud, packed, payload, put


@in_virtual_time
async def test_features_are_read_out_of_packs_by_range() -> None:
    async with cloud() as (tier, objects):
        entries = [payload(image) for image in range(1000)]
        await packed(objects, *entries[:500])
        await packed(objects, *entries[500:])
        for entry in (entries[0], entries[499], entries[999]):
            assert await tier.get(entry.key.packed) == entry.data
        calls_before = len(objects.calls)
        assert await tier.get(entries[7].key.packed) == entries[7].data
        assert len(objects.calls) == calls_before + 1  # The index is cached, so one range request suffices.
        assert tier.should_query(entries[8].key.packed, encode_s=0.2)


@pytest.mark.parametrize("has_packs", [False, True])
@in_virtual_time
async def test_only_the_first_question_about_a_library_lists_the_bucket(has_packs) -> None:
    async with cloud() as (tier, objects):
        if has_packs:
            await packed(objects, payload(1))
        assert await tier.has_library(ENCODER.digest) is has_packs
        await asyncio.sleep(REFRESH_S + 1)
        calls_before = len(objects.calls)
        assert await tier.has_library(ENCODER.digest) is has_packs
        assert len(objects.calls) == calls_before


@in_virtual_time
async def test_idle_node_finds_a_new_pack_and_does_not_upload_its_entries() -> None:
    async with cloud() as (tier, objects):
        assert await tier.get(payload(0).key.packed) is None
        await packed(objects, payload(1), payload(2))
        await asyncio.sleep(301)
        assert await tier.get(payload(1).key.packed) == payload(1).data
        for image in 2, 3:
            put(tier, payload(image))
        await tier.flush()
        assert (tier.writer.uploads, tier.writer.uploads_skipped) == (1, 1)


@in_virtual_time
async def test_deleted_pack_entry_is_hidden_from_all_nodes() -> None:
    async with cloud() as (tier, objects):
        entries = [payload(image) for image in range(3)]
        await packed(objects, *entries)
        await objects.put(names.descriptor_name(ENCODER.digest), names.serialize_identity(ENCODER))
        assert (await tier.remove_and_wait([entries[1].key.digest], 5.0)).total() == 1
        now = asyncio.get_running_loop().time
        other = CloudTier(ObjectBackend(objects, now), now=now, rng=random.Random(2), queue=WriteQueue())
        for node in (tier, other):
            assert await node.get(entries[1].key.packed) is None
            assert await node.get(entries[2].key.packed) == entries[2].data
        put(other, entries[1])  # The image is encoded again.
        await other.flush()
        assert await other.get(entries[1].key.packed) == entries[1].data
        await other.close()


@in_virtual_time
async def test_damaged_and_foreign_files_among_packs_are_skipped() -> None:
    async with cloud() as (tier, objects):
        entries = [payload(image) for image in range(3)]
        good, bad = await packed(objects, entries[0]), await packed(objects, entries[1])
        objects.held[bad] = objects.held[bad][:-100] + bytes(100)
        await objects.put(f"packs/{ENCODER.digest.hex()}/README", b"hello")
        await objects.put(names.pack_name(ENCODER.digest, bytes(32)), b"short")
        assert await tier.get(entries[0].key.packed) == entries[0].data
        assert await tier.get(entries[1].key.packed) is None
        assert good in objects.held


@in_virtual_time
async def test_deleted_pack_is_dropped_from_catalog() -> None:
    async with cloud() as (tier, objects):
        entries = [payload(image) for image in range(2)]
        name = await packed(objects, *entries)
        assert await tier.get(entries[0].key.packed) == entries[0].data
        del objects.held[name]
        assert await tier.get(entries[1].key.packed) is None
        assert await tier.get(entries[0].key.packed) is None


@in_virtual_time
async def test_an_encoder_may_be_removed_while_one_of_its_packs_is_read() -> None:
    async with cloud() as (tier, objects):
        entries = [payload(image) for image in range(2)]
        name = await packed(objects, *entries)
        assert await tier.get(entries[0].key.packed) == entries[0].data
        objects.delay_s = 1.0
        reading = asyncio.ensure_future(tier.get(entries[1].key.packed))
        await asyncio.sleep(0.5)
        del objects.held[name]  # Another node deletes the pack along with the encoder.
        tier.remove_encoder(ENCODER.digest)
        assert await reading is None


@in_virtual_time
async def test_a_new_pack_is_found_in_the_background() -> None:
    async with cloud() as (tier, objects):
        entries = [payload(image) for image in range(2)]
        await packed(objects, entries[0])
        assert await tier.get(entries[0].key.packed) == entries[0].data
        await packed(objects, entries[1])
        await asyncio.sleep(301)
        assert await tier.get(entries[0].key.packed) == entries[0].data  # This starts a background refresh.
        await asyncio.sleep(1)
        assert await tier.get(entries[1].key.packed) == entries[1].data


@in_virtual_time
async def test_failed_pack_listing_is_retried_once_per_minute(caplog: pytest.LogCaptureFixture) -> None:
    async with cloud() as (tier, objects):
        await packed(objects, payload(0))
        assert await tier.get(payload(0).key.packed) == payload(0).data
        await asyncio.sleep(REFRESH_S + 1)
        objects.failing, calls_before = {"list"}, objects.count("list")
        for image in range(1, 100):
            assert await tier.get(payload(image).key.packed) is None
            await asyncio.sleep(RETRY_S / 20)
        assert objects.count("list") - calls_before == 5
        assert caplog.text.count("Cannot read packs from the cloud: ") == 1
        objects.failing = set()
        await packed(objects, payload(500))
        await asyncio.sleep(RETRY_S)
        assert await tier.get(payload(200).key.packed) is None  # This lookup triggers a pack listing.
        assert await tier.get(payload(500).key.packed) == payload(500).data


@in_virtual_time
async def test_entries_beyond_the_library_limit_miss_but_can_be_deleted() -> None:
    async with cloud(table_bytes_max=8 * ROW.itemsize) as (tier, objects):
        keys = [payload(image).key.packed for image in range(11)]
        for image in range(11):
            await packed(objects, payload(image))
        skipped = [key for key in keys if await tier.get(key) is None]
        assert len(skipped) == 3
        assert "8 of 11 packs" in tier.counters()["libraries_too_large"]
        await tier.remove_and_wait(skipped, 5.0)
        assert all(names.tombstone_name(key) in objects.held for key in skipped)
        assert sum([await tier.get(key) is not None for key in keys]) == 8


@in_virtual_time
async def test_deleted_entries_stay_hidden_beyond_the_tombstone_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packs, "REMOVED_MAX", 2)
    async with cloud() as (_, objects):
        keys = [payload(image).key.packed for image in range(5)]
        await packed(objects, *map(payload, range(6)))
        deleter, other = (ObjectBackend(objects, asyncio.get_running_loop().time) for _ in range(2))
        await deleter.remove(keys)
        assert all(names.tombstone_name(key) in objects.held for key in keys)
        assert [await node.get(key) for node in (deleter, other) for key in keys] == [None] * 10
        monkeypatch.undo()  # Beyond the limit, the whole library misses.
        roomy = ObjectBackend(objects, asyncio.get_running_loop().time)
        assert [await roomy.get(payload(image).key.packed) for image in (4, 5)] == [None, payload(5).data]


@in_virtual_time
async def test_standalone_hit_does_not_wait_for_the_listing_of_packs():
    async with cloud() as (tier, objects):
        put(tier, payload(1))
        await tier.flush()
        await packed(objects, payload(2))
        await asyncio.sleep(REFRESH_S + 1)
        objects.delay_s, now = 0.1, asyncio.get_running_loop().time
        started = now()
        assert await tier.get(payload(1).key.packed) == payload(1).data
        assert now() - started == pytest.approx(0.1)
        await asyncio.sleep(1)
        objects.calls.clear()
        assert await tier.get(payload(2).key.packed) == payload(2).data
        assert len(objects.calls) == 1


@in_virtual_time
async def test_lookup_waits_for_an_index_that_another_lookup_is_loading():
    async with cloud() as (tier, objects):
        await packed(objects, payload(1), payload(2))
        objects.delay_s = 0.1
        first = asyncio.ensure_future(tier.has(payload(1).key.packed))
        await asyncio.sleep(0.25)  # Both listings are done.
        assert await tier.has(payload(2).key.packed)
        assert await first


@in_virtual_time
async def test_rebuilt_library_has_the_entries_that_were_deleted_from_a_cleared_one():
    async with cloud() as (tier, objects):
        other, entry = ObjectBackend(objects, asyncio.get_running_loop().time), payload(1)
        await packed(objects, entry, payload(2))
        await tier.remove_and_wait([entry.key.packed], 10)
        assert await other.get(entry.key.packed) is None
        await tier.purge(ENCODER.digest, lambda entry_version: True)
        await packed(objects, entry, payload(2))
        await asyncio.sleep(REFRESH_S + 1)
        assert [await site.get(entry.key.packed) for site in (tier, other)] == [entry.data] * 2


@in_virtual_time
async def test_library_behind_file_modes_is_reported_until_it_can_be_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cloud() as (tier, objects):
        await packed(objects, entry := payload(0))
        with monkeypatch.context() as patch:
            patch.setattr(objects, "list", Mock(side_effect=FileAccessDenied("run chgrp")))
            with suppress(ObjectStoreError):
                assert await tier.get(entry.key.packed) is None
            await asyncio.sleep(RETRY_S)  # Other reads work, so the circuit breaker does not stay open.
            assert tier.counters()["libraries_unreadable"] == "run chgrp"
        assert await tier.get(entry.key.packed) == entry.data
        assert tier.counters()["libraries_unreadable"] == ""
