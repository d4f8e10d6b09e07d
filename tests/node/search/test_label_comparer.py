"""First label records that differ between devices."""

import asyncio

import numpy as np
import pytest
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.label_records import record_key
from edgecache.protocol.labels import ImageLabel
from edgecache.simulations.checkers.consistency.fleet import Fleet
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.spies import watch

from .helpers import label, list_names, store_images


@in_virtual_time
async def test_only_frames_that_both_sides_have_labeled_get_a_tombstone():
    fleet = Fleet(2, remembers_peers=True)
    async with fleet.cluster as cluster:
        one, other = cluster.nodes
        frames = await store_images(one, 100)
        fleet.partition(0)
        await asyncio.sleep(30)
        await one.labels.add_many([(frame, ImageLabel("door", "door", 5.0, 5.0)) for frame in frames])
        await other.labels.add_many([(frame, ImageLabel("gate", "gate", 5.0, 5.0)) for frame in frames[:3]])
        cluster.network.heal()
        await asyncio.sleep(90)
        for node in cluster.nodes:
            assert await list_names(node, frames[:3]) == {("door", "gate")}
            assert await list_names(node, frames[3:]) == {("door",)}
            assert len(node.order.tombstones) == 3


@in_virtual_time
async def test_devices_that_meet_for_the_first_time_merge_their_labels():
    fleet = Fleet(1, remembers_peers=True)
    async with fleet.cluster as cluster:
        images = await store_images(cluster.nodes[0], 5)
        await label(cluster.nodes[0], images, "desktop")
        await fleet.shut_down(0)
        laptop = await cluster.join()
        await label(laptop, await store_images(laptop, 5), "laptop")
        await cluster.restart(0)
        await asyncio.sleep(30)
        for node in cluster.nodes:
            assert await list_names(node, images) == {("desktop", "laptop")}


@in_virtual_time
async def test_restart_compares_nothing_that_was_compared_before(monkeypatch):
    fleet = Fleet(2, remembers_peers=True)
    async with fleet.cluster as cluster:
        images = await store_images(cluster.nodes[0], 10)
        await asyncio.sleep(5)
        await label(cluster.nodes[0], images, "photo")
        await fleet.shut_down(0)
        fetches = watch(monkeypatch, (await cluster.restart(0)).peers, "get_many")
        await asyncio.sleep(30)
        assert not fetches.call_count


@in_virtual_time
async def test_first_label_of_an_image_that_another_device_has_deleted_is_erased():
    fleet = Fleet(2, remembers_peers=True)
    async with fleet.cluster as cluster:
        images = await store_images(cluster.nodes[0], 2)
        await fleet.shut_down(1)
        await cluster.nodes[0].writes.delete([images[0].key.digest])
        await fleet.shut_down(0)
        laptop = await cluster.restart(1)
        await asyncio.sleep(30)
        await store_images(laptop, 0)  # The API announces a label's encoder too.
        await label(laptop, images[:1], "private name")
        await label(laptop, images[1:], "kept")
        await cluster.restart(0)
        await asyncio.sleep(60)
        assert not [name for name, content in fleet.files() if b"private name" in content]
        assert await list_names(cluster.nodes[0], images) == {(), ("kept",)}


@pytest.mark.parametrize("has_log", [True, False])
@in_virtual_time
async def test_frames_labeled_while_a_member_is_away_get_no_tombstones_at_a_restart(has_log):
    fleet = Fleet(2, remembers_peers=True)
    async with fleet.cluster as cluster:
        node = cluster.nodes[0]
        frames = await store_images(node, 100)
        fleet.partition(0)
        await asyncio.sleep(30)
        await node.labels.add_many([(frame, ImageLabel("door", "door", 5.0, 5.0)) for frame in frames])
        await cluster.nodes[1].labels.add_many([(frames[0], ImageLabel("gate", "gate", 5.0, 5.0))])
        await fleet.shut_down(0)
        if not has_log:
            del fleet.directories[0, "writes"]
        node = await cluster.restart(0)
        await asyncio.sleep(30)
        assert len(node.order.tombstones) == 0
        cluster.network.heal()
        await asyncio.sleep(90)
        for node in cluster.nodes:
            assert await list_names(node, frames[:1]) == {("door", "gate")}
            assert await list_names(node, frames[1:]) == {("door",)}


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("has_log", [True, False])
@in_virtual_time
async def test_first_labels_outlast_an_overflow_during_a_restart_unless_it_hid_a_delete(has_log, is_deleted):
    unrelated = EncoderIdentity.declared("unrelated", "1")
    fleet = Fleet(2, remembers_peers=True, remembers_versions=True, tombstones_max=64)
    async with fleet.cluster as cluster:
        node, other = cluster.nodes
        await node.encoders.announce(unrelated)
        await asyncio.sleep(5)
        fleet.partition(0)
        await asyncio.sleep(30)
        frames = await store_images(node, 20)
        await label(node, frames, "door")
        await fleet.shut_down(0)
        if not has_log:
            del fleet.directories[0, "writes"]
        await asyncio.sleep(600)
        if is_deleted:
            await other.writes.delete([frames[0].key.digest])
        for number in range(100):
            key = FeatureKey(digest_of(b"%d" % number), unrelated)
            await other.writes.put(payloads.encode(np.ones((1, 4), np.float32), key))
            if is_deleted:  # The table discards a delete only to make room for other deletes.
                await other.writes.delete([key.packed])
        await asyncio.sleep(10)
        assert other.order.horizon
        assert not other.order.stamp_of(frames[0].key)
        cluster.network.heal()
        await cluster.restart(0)
        await asyncio.sleep(120)
        for node in cluster.nodes:
            if is_deleted:
                assert record_key(frames[0].key).packed not in node.store
            else:
                assert await list_names(node, frames) == {("door",)}
