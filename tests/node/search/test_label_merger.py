"""Records that are replaced by a write which did not see them."""

import asyncio

import pytest
from edgecache.node.search import label_merger
from edgecache.protocol.label_records import record_key
from edgecache.protocol.labels import ImageLabel
from edgecache.simulations.checkers.consistency.fleet import Fleet
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.spies import watch

from .helpers import label, list_names, store_images


async def lose_to_a_record_out_of_reach(fleet, count):
    """Return images whose records on n0 have been superseded by tombstones that came without n1's records."""
    loser, winner = fleet.cluster.nodes
    images = await store_images(loser, count)
    fleet.partition(0)
    await asyncio.sleep(30)
    await label(loser, images, "a", "private")
    await asyncio.sleep(1)
    await label(winner, images, "c", "d")
    await asyncio.sleep(5)
    for image in images:
        loser.store.drop_from_memory(record_key(image.key).packed, "capacity")
    keys = [record_key(image.key).packed for image in images]
    table = winner.order.tombstones
    loser.roster.sync.merge([(key, table.get(key), table.writer_of(key)) for key in keys])
    return images


@pytest.mark.parametrize("delay_s", [0.0, 0.105, 0.115, 0.125, 0.135, 0.2, 40.0])
@in_virtual_time
async def test_labels_of_both_sides_survive_a_power_cut_during_the_rejoin(delay_s):
    fleet = Fleet(2, remembers_peers=True, disk_write_s=0.01)
    async with fleet.cluster as cluster:
        images = await lose_to_a_record_out_of_reach(fleet, 3)
        await asyncio.sleep(delay_s)
        await fleet.kill(0, is_power_cut=True)
        await cluster.restart(0)
        await asyncio.sleep(100)
        cluster.network.heal()
        await asyncio.sleep(120)
        for node in cluster.nodes:
            assert await list_names(node, images) == {("a", "c", "d", "private")}
            assert node.label_merger.is_idle
        assert fleet.directories[0, "labels"].names() == ["compared"]


@in_virtual_time
async def test_waiting_record_is_erased_with_its_image_and_the_others_remain():
    fleet = Fleet(2, remembers_peers=True)
    async with fleet.cluster as cluster:
        images = await lose_to_a_record_out_of_reach(fleet, 2)
        await asyncio.sleep(5)
        await cluster.nodes[0].writes.delete([images[0].key.digest])
        await asyncio.sleep(label_merger.RETRY_S_MAX + 5)
        directory = fleet.directories[0, "labels"]
        saved = b"".join(directory.open(name).content for name in directory.names())
        assert [image.key.digest in saved for image in images] == [False, True]
        cluster.network.heal()
        await asyncio.sleep(120)
        assert await list_names(cluster.nodes[1], images[:1]) == {()}
        assert await list_names(cluster.nodes[1], images[1:]) == {("a", "c", "d", "private")}


@in_virtual_time
async def test_records_beyond_the_bounds_are_lost_with_a_warning(monkeypatch, caplog):
    monkeypatch.setattr(label_merger, "UNSAVED_BYTES_MAX", 1000)
    monkeypatch.setattr(label_merger, "SAVED_BYTES_MAX", 0)
    fleet = Fleet(2, remembers_peers=True)
    async with fleet.cluster as cluster:
        images = await lose_to_a_record_out_of_reach(fleet, 8)
        await asyncio.sleep(5)
        cluster.network.heal()
        await asyncio.sleep(120)
        assert await list_names(cluster.nodes[0], images) == {("a", "c", "d", "private"), ("c", "d")}
        assert caplog.text.count("Too many labels wait to be merged") == 1


@in_virtual_time
async def test_healthy_cluster_merges_nothing(monkeypatch):
    fleet = Fleet(3, remembers_peers=True)
    async with fleet.cluster as cluster:
        await asyncio.sleep(5)
        merges = [watch(monkeypatch, node.labels, "merge") for node in cluster.nodes]
        images = await store_images(cluster.nodes[0], 8)
        await label(cluster.nodes[0], images, "first")
        assert not any(len(node.order.tombstones) for node in cluster.nodes)
        for node in cluster.nodes:
            await label(node, images, node.name)
            await cluster.nodes[0].labels.remove(images[0].key, ImageLabel(node.name))
        await asyncio.sleep(10)
        assert await list_names(cluster.nodes[1], images) == {("first",), ("first", "n0", "n1", "n2")}
        assert not any(merge.call_count for merge in merges)
        assert all(node.label_merger.is_idle for node in cluster.nodes)


@in_virtual_time
async def test_label_survives_an_earlier_removal_on_the_other_side():
    fleet = Fleet(2, remembers_peers=True)
    async with fleet.cluster as cluster:
        images = await store_images(cluster.nodes[0], 1)
        await label(cluster.nodes[0], images, "photo")
        fleet.partition(0)
        await asyncio.sleep(30)
        await cluster.nodes[0].labels.remove(images[0].key, ImageLabel("todo"))
        await asyncio.sleep(5)
        await label(cluster.nodes[1], images, "todo")
        cluster.network.heal()
        await asyncio.sleep(90)
        for node in cluster.nodes:
            assert await list_names(node, images) == {("photo", "todo")}
