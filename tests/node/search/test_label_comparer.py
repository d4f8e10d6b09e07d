"""First label records that differ between devices."""

import asyncio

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


@in_virtual_time
async def test_frames_labeled_while_a_member_is_away_get_no_tombstones_at_a_restart():
    fleet = Fleet(2, remembers_peers=True)
    async with fleet.cluster as cluster:
        node = cluster.nodes[0]
        frames = await store_images(node, 100)
        fleet.partition(0)
        await asyncio.sleep(30)
        await node.labels.add_many([(frame, ImageLabel("door", "door", 5.0, 5.0)) for frame in frames])
        await cluster.nodes[1].labels.add_many([(frames[0], ImageLabel("gate", "gate", 5.0, 5.0))])
        await fleet.shut_down(0)
        node = await cluster.restart(0)
        await asyncio.sleep(30)
        assert len(node.order.tombstones) == 0
        cluster.network.heal()
        await asyncio.sleep(90)
        for node in cluster.nodes:
            assert await list_names(node, frames[:1]) == {("door", "gate")}
            assert await list_names(node, frames[1:]) == {("door",)}
