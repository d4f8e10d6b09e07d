"""A miss is conclusive only after every node that might store the key has responded."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import numpy as np
import pytest
from edgecache.node.inconclusive import WAIT_DEFAULT_S, InconclusiveBatch, InconclusiveMiss
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.lookup.results import LookupScope
from edgecache.node.members.isolation_detector import CONTACT_TIMEOUT_S
from edgecache.node.node import HOUSEKEEPING_S, Node
from edgecache.node.persistent_state import CATCH_UP_TIMEOUT_S
from edgecache.protocol import payload as payloads
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.payload import Payload
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.fakes import FakeTier

MINE = EncoderIdentity.declared("mine", "1")
DEAD_AFTER_S = 12.0  # from the first silence


class SlowDisk(FakeTier):
    """Takes a while to open."""

    opens_s = 0.0

    async def ready(self) -> None:
        await asyncio.sleep(self.opens_s)


def features(image: bytes) -> Payload:
    return payloads.encode(np.ones((2, 4), np.float32), FeatureKey(digest_of(image), MINE))


def held_by(cluster: Cluster, *, without: Node) -> tuple[Payload, list[Node]]:
    """Some features whose holders are other nodes than `without`, and those nodes."""
    nodes = {node.id: node for node in cluster.nodes}
    for number in range(1000):
        made = features(b"%d" % number)
        holders = without.ring().holders(made.key.packed)
        if without.id not in holders:
            return made, [nodes[holder] for holder in holders]
    raise AssertionError("no such image")


async def took(asking: asyncio.Future[object]) -> float:
    loop = asyncio.get_running_loop()
    asked_at = loop.time()
    await asyncio.wait([asking])
    return loop.time() - asked_at


def without_encoder(size: int, disks: list[SlowDisk] | None = None, copies: int = 2) -> Cluster:
    disk = (lambda index: disks[index]) if disks is not None else lambda index: None
    return Cluster(size, copies=copies, encoder=lambda index: None, disk=disk)


@in_virtual_time
async def test_miss_is_fast_when_all_peers_respond() -> None:
    async with without_encoder(3) as cluster:
        await asyncio.sleep(1)
        asking = asyncio.ensure_future(cluster.nodes[0].lookup.get(features(b"unknown").key))
        assert await took(asking) < 0.005
        assert asking.result() is None


@pytest.mark.parametrize("reach", LookupScope)
@in_virtual_time
async def test_restarted_node_serves_its_disk_entries(reach: LookupScope) -> None:
    disks = [SlowDisk()]
    async with without_encoder(1, disks) as cluster:
        made = features(b"kept")
        await cluster.nodes[0].writes.put(made)
        await cluster.crash(0)
        node = await cluster.restart(0)
        unknown = asyncio.ensure_future(node.lookup.get(features(b"unknown").key, scope=reach))
        found, with_image, many, there = await asyncio.gather(
            node.lookup.get(made.key, scope=reach),
            node.lookup.get(made.key, b"an image that it cannot encode", scope=reach),
            node.lookup.get_many([made.key], scope=reach),
            node.lookup.locate(made.key, node.lookup.options(FeatureQuery(scope=reach), None)),
        )
        assert None not in (found, with_image)
        assert list(many) == [made.key]
        assert there is not None
        assert await took(unknown) < CATCH_UP_TIMEOUT_S
        assert unknown.result() is None


@in_virtual_time
async def test_peer_request_waits_for_disk_to_open() -> None:
    disks = [SlowDisk(), SlowDisk(), SlowDisk()]
    async with without_encoder(3, disks, copies=1) as cluster:
        asker = cluster.nodes[0]
        made, (holder,) = held_by(cluster, without=asker)
        await asker.writes.put(made)
        asker.local_writer.delete_unstamped([made.key.packed])
        await asyncio.sleep(1)
        index = cluster.nodes.index(holder)
        disks[index].opens_s = 3.0
        await cluster.crash(index)
        await cluster.restart(index)
        await cluster.wait_until(cluster.membership_converged)
        found, many, there = await asyncio.gather(
            asker.lookup.get(made.key), asker.lookup.get_many([made.key]), asker.lookup.locate(made.key)
        )
        assert found is not None
        assert found.source is Source.PEER
        assert list(many) == [made.key]
        assert there is not None


@in_virtual_time
async def test_hung_replica_is_awaited_until_request_timeout() -> None:
    async with without_encoder(4, copies=1) as cluster:
        asker = cluster.nodes[0]
        made, (holder,) = held_by(cluster, without=asker)
        await asker.writes.put(made)
        asker.local_writer.delete_unstamped([made.key.packed])
        cluster.network.freeze(holder.name)
        for lookup in (
            lambda: asker.lookup.get(made.key, wait_s=0.5),
            lambda: asker.lookup.get_many([made.key], wait_s=0.5),
            lambda: asker.lookup.locate(made.key, asker.lookup.options(FeatureQuery(), 0.5)),
        ):
            with pytest.raises(InconclusiveMiss, match=f"^{holder.name} did not respond"):
                await lookup()
        asking = asyncio.ensure_future(asker.lookup.get(made.key, wait_s=20.0))
        await asyncio.sleep(1)
        cluster.network.thaw(holder.name)
        assert await took(asking) < 3.0
        assert asking.result() is not None


@in_virtual_time
async def test_batch_returns_partial_results_by_deadline() -> None:
    async with without_encoder(4, copies=1) as cluster:
        asker = cluster.nodes[0]
        made, (holder,) = held_by(cluster, without=asker)
        here = features(b"here")
        asker.store.put(here)
        cluster.network.freeze(holder.name)
        found, options = {}, asker.lookup.options(FeatureQuery(), 0.5)
        asking = asyncio.ensure_future(asker.lookup.find_many([made.key, here.key], options, found))
        assert await took(asking) < 0.55
        some = asking.exception()
        assert isinstance(some, InconclusiveBatch)
        assert (list(found), some.inconclusive) == ([here.key], [made.key])


@in_virtual_time
async def test_dead_member_adds_no_latency() -> None:
    async with without_encoder(4) as cluster:
        asker = cluster.nodes[0]
        made, (holder, _) = held_by(cluster, without=asker)
        cluster.network.freeze(holder.name)
        asking = asyncio.ensure_future(asker.lookup.get(made.key))
        assert await took(asking) < WAIT_DEFAULT_S + 0.5
        assert isinstance(asking.exception(), InconclusiveMiss)
        await asyncio.sleep(DEAD_AFTER_S)
        asking = asyncio.ensure_future(asker.lookup.get(made.key))
        assert await took(asking) < 0.01
        assert asking.result() is None


@in_virtual_time
async def test_offline_node_never_reports_conclusive_miss() -> None:
    async with without_encoder(5, copies=1) as cluster:
        alone, others = cluster.nodes[0], cluster.nodes[1:]
        made, _ = held_by(cluster, without=alone)
        for other in others:
            cluster.network.cut(alone.name, other.name)
        await asyncio.sleep(CONTACT_TIMEOUT_S)  # until then, it takes itself to be the holder of some
        for number in range(1000):
            with pytest.raises(InconclusiveMiss):
                await alone.lookup.get(features(b"%d" % number).key, wait_s=0.0)
            await asyncio.sleep(0.1)
        assert alone.membership.size == 1
        asking = asyncio.ensure_future(alone.lookup.get(made.key))
        assert await took(asking) < 0.01, "it will not change within seconds"
        assert isinstance(asking.exception(), InconclusiveMiss)
        cluster.network.heal()
        await cluster.wait_until(cluster.membership_converged)
        assert await alone.lookup.get(made.key) is None


@in_virtual_time
async def test_restarted_node_waits_for_known_peers() -> None:
    async with without_encoder(3, copies=1) as cluster:
        known = cluster.nodes[0].membership.all()
        made, (holder,) = held_by(cluster, without=cluster.nodes[0])
        await holder.writes.put(made)
        await cluster.crash(0)
        for other in known:
            cluster.network.cut("n0", other.name)  # a slow Wi-Fi looks like that at first
        node = await cluster.restart(0)
        for other in known:
            node.persistence.record_peer(other)  # as its address book has them
        await asyncio.sleep(CATCH_UP_TIMEOUT_S + 1)
        asking = asyncio.ensure_future(node.lookup.get(made.key))
        await asyncio.sleep(1)
        cluster.network.heal()
        await cluster.wait_until(asking.done)
        assert asking.result() is not None


@in_virtual_time
async def test_only_the_disconnected_node_of_a_pair_is_offline() -> None:
    async with without_encoder(2) as cluster:
        alone = cluster.nodes[0]
        cluster.network.cut("n0", "n1")
        await asyncio.sleep(DEAD_AFTER_S)
        assert await alone.lookup.get(features(b"unknown").key) is None
        alone._machine = replace(alone._machine, has_route=lambda address: False)
        await asyncio.sleep(HOUSEKEEPING_S)
        with pytest.raises(InconclusiveMiss, match="n0 has no network"):
            await alone.lookup.get(features(b"unknown").key)


@pytest.mark.parametrize("pause_s", [0.0, 30.0])
@in_virtual_time
async def test_last_running_node_is_not_offline(pause_s: float) -> None:
    async with without_encoder(3) as cluster:
        await cluster.nodes[0].lookup.get(features(b"unknown").key)  # has connections
        for index in (1, 2):
            if pause_s:
                cluster.network.freeze(f"n{index}")  # says nothing more
            else:
                await cluster.crash(index)  # its machine refuses connections
            await asyncio.sleep(pause_s)
        await asyncio.sleep(2 * DEAD_AFTER_S)
        assert await cluster.nodes[0].lookup.get(features(b"unknown").key) is None


@in_virtual_time
async def test_delete_covers_entries_that_are_not_yet_visible() -> None:
    async with without_encoder(4, copies=1) as cluster:
        asker = cluster.nodes[0]
        made, (holder,) = held_by(cluster, without=asker)
        assert await asker.writes.delete([made.key.packed]) == 0
        await asker.writes.put(made)
        asker.local_writer.delete_unstamped([made.key.packed])
        await asyncio.sleep(1)
        cluster.network.freeze(holder.name)
        assert await asker.writes.delete([made.key.packed]) is None
        cluster.network.thaw(holder.name)
        await cluster.wait_until(lambda: made.key.packed not in holder.store)


@in_virtual_time
async def test_an_image_is_encoded_elsewhere_while_the_disk_is_slow_to_open() -> None:
    disks = [SlowDisk(), SlowDisk()]
    async with Cluster(2, encoder=lambda index: (None, ModeledEncoder())[index], disk=lambda at: disks[at]) as cluster:
        disks[0].opens_s = 4.0
        await cluster.crash(0)
        node = await cluster.restart(0)
        await cluster.wait_until(cluster.membership_converged)
        asking = asyncio.ensure_future(node.lookup.get(cluster.key(b"an image"), b"an image"))
        assert await took(asking) < 1.0
        assert asking.result() is not None
