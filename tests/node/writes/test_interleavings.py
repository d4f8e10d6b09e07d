"""A write that is canceled or overtaken still leaves every tier and member with the latest value."""

import asyncio

import pytest
from edgecache.node.writes import cloud_repair, uploader
from edgecache.node.writes.batches import PutEntry
from edgecache.simulations.consistency.fleet import Fleet
from edgecache.simulations.consistency.numbered import numbered_key, numbered_payload, value_of
from edgecache.simulations.machines.bucket import BucketClient
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import FakeTier
from tests.interleaving import discard_tombstones, interleave
from tests.simulations.consistency.helpers import contents, delete, get, put

KEY = numbered_key(0)


def held(node):
    payload = node.store.peek(KEY.packed)
    return None if payload is None else value_of(payload)


@pytest.mark.parametrize("value", [2, None])
@in_virtual_time
async def test_write_reaches_every_member_although_its_caller_cancels(value):
    async with LocalCluster() as cluster:
        nodes = await cluster.start_many(2, encoder=None)
        await put(nodes[0], 0, 1)
        write = asyncio.ensure_future(delete(nodes[0], 0) if value is None else put(nodes[0], 0, value))
        await asyncio.sleep(0)
        write.cancel()
        await asyncio.sleep(0.01)
        assert list(map(held, nodes)) == [value, value]


@in_virtual_time
async def test_put_reaches_a_member_that_joins_while_it_is_replicated():
    async with LocalCluster() as cluster:
        node, joiner = await cluster.start(), await cluster.start("joiner")
        joiner.store.put(numbered_payload(KEY, 1))
        await interleave(put(node, 0, 2), node.replicator, "replicate", lambda: cluster.join(node, joiner))
        assert await get(joiner, 0) == 2


@pytest.mark.parametrize("is_replica", [False, True])
@pytest.mark.parametrize("write", ["put", "delete"])
@in_virtual_time
async def test_fill_loses_to_a_write_made_since_its_computation_began(write, is_replica):
    async with LocalCluster() as cluster:
        node = await cluster.start()
        since = node.writes.clock() - 1
        await (put(node, 0, 2) if write == "put" else delete(node, 0))
        fill = PutEntry(KEY, numbered_payload(KEY, 1), is_fill=True, since=since, is_replica=is_replica)
        (result,) = await node.writes.put_many([fill])
        assert (result.is_overtaken, held(node)) == (True, 2 if write == "put" else None)


@pytest.mark.parametrize("is_overtaken", [False, True])
@in_virtual_time
async def test_import_without_room_is_not_stored_after_a_delete_whose_tombstone_is_gone(is_overtaken):
    async def overtake():
        if is_overtaken:
            await delete(node, 0)
            await discard_tombstones(node)

    async with LocalCluster() as cluster:
        node = await cluster.start(tombstones_max=16)
        node.store.has_room = lambda payload: False
        fill = PutEntry(KEY, numbered_payload(KEY, 1), is_fill=True, since=0, is_replica=True)
        await interleave(node.writes.put_many([fill]), node.replicator, "replicate", overtake)
        assert held(node) == (None if is_overtaken else 1)


@in_virtual_time
async def test_put_is_not_stored_after_a_delete_whose_tombstone_is_gone():
    async with LocalCluster() as cluster:
        node = await cluster.start(tombstones_max=16)
        write = node.order.issue([KEY.packed], 0.0)
        await delete(node, 0)
        await discard_tombstones(node)
        applied = node.local_writer.apply_put([numbered_payload(KEY, 1).with_stamp(write.stamp)], write)
        assert (applied.rejected, held(node)) == ([KEY.packed], None)


@in_virtual_time
async def test_late_fill_does_not_replace_a_put_whose_tombstone_is_gone():
    async with LocalCluster() as cluster:
        node = await cluster.start(tombstones_max=16)
        await put(node, 0, 2)
        await discard_tombstones(node)
        assert not node.local_writer.store_replica(numbered_payload(KEY, 1), age_s=0.0)
        assert held(node) == 2


@in_virtual_time
async def test_replica_of_a_fill_does_not_replace_the_put_whose_stamp_it_inherited():
    async with LocalCluster() as cluster:
        node = await cluster.start()
        fill = numbered_payload(KEY, 1).with_stamp((await put(node, 0, 2)).payload.stamp)
        assert node.local_writer.store_replica(fill, age_s=0.0, may_be_put=False)
        assert held(node) == 2


@pytest.mark.parametrize("change", ["eviction", "delete", "discarded delete", "replacement"])
@in_virtual_time
async def test_making_a_put_durable_stores_only_what_is_still_current(change):
    async with LocalCluster() as cluster:
        node = await cluster.start(disk=(disk := FakeTier()), tombstones_max=16)
        payload = (await put(node, 0, 1)).payload
        node.store.evict(KEY.packed)
        if change == "replacement":
            node.store.memory.put(numbered_payload(KEY, 2).with_stamp(payload.stamp))
        elif change != "eviction":
            await delete(node, 0)
        if change == "discarded delete":
            await discard_tombstones(node)
        await node.writes.make_durable(payload)
        expected = {"eviction": 1, "replacement": 2}.get(change)
        assert (held(node), KEY.packed in disk) == (expected, expected is not None)


@pytest.mark.parametrize("write", ["put", "delete"])
@in_virtual_time
async def test_write_through_a_peer_cancels_the_uploads_of_its_key_only(write):
    async with LocalCluster() as cluster:
        node = await cluster.start(cloud=(cloud := FakeTier()))
        peer = await cluster.add_peer(node)
        await (put(peer, 0, 2) if write == "put" else delete(peer, 0))
        assert set(cloud.withdrawn) == {KEY.packed if write == "put" else KEY.digest}


@pytest.mark.parametrize("module", [cloud_repair, uploader])
@in_virtual_time
async def test_value_that_is_deleted_while_it_is_read_for_the_cloud_is_never_uploaded(monkeypatch, module):
    async def upload():
        if module is uploader:
            await put(node, 0, 1, is_fill=True)
        else:
            node.store.put(numbered_payload(KEY, 1).with_stamp(stamp := node.writes.clock()))
            node.order.record([(KEY.packed, stamp, 1)])
            node.order.outbox.add([(KEY.packed, stamp)])
        await asyncio.sleep(30)

    async def record(client, name, data):
        uploaded.append(bytes(data))
        await send(client, name, data)

    uploaded, send = [], BucketClient.put
    monkeypatch.setattr(BucketClient, "put", record)
    async with (fleet := Fleet(1, has_cloud=True)).cluster as cluster:
        await put(node := cluster.nodes[0], 7, 7)
        await asyncio.sleep(5)
        await interleave(upload(), module, "fetch_current", lambda: delete(node, 0))
        assert not any(b"value=0000000001" in data for data in uploaded)
        assert (await contents(fleet))["bucket"] == {7}
