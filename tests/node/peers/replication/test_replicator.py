"""Replication to the nodes on the hash ring, and handover at shutdown."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest
from edgecache.node.peers.replication import handover, replicator
from edgecache.node.peers.replication.handover import Handover
from edgecache.node.ring.ring import Ring
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import parse_link
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster, LocalNode
from tests.fakes import OWN

PAYLOADS = [
    payloads.encode(np.ones((4, 8), np.float32), FeatureKey(digest_of(bytes([number])), OWN)) for number in range(30)
]


def now() -> float:
    return asyncio.get_running_loop().time()


async def start_leaving_node(cluster: LocalCluster, peer_count: int) -> tuple[LocalNode, list[LocalNode], Ring]:
    """Return a node that stores `PAYLOADS`, its empty peers, and the ring without the node."""
    node, *peers = await cluster.start_many(1 + peer_count)
    for payload in PAYLOADS:
        node.store.put(payload)
    return node, peers, node.ring().without({node.id})


async def hand_over(node: LocalNode, ring: Ring, timeout_s: float) -> tuple[int, bool]:
    job = Handover(node.store, ring, node.peers, now() + timeout_s, now)
    is_complete = await job.run()
    return job.accepted, is_complete


def entry_counts(nodes: list[LocalNode]) -> list[int]:
    return [len(node.store.memory) for node in nodes]


@in_virtual_time
async def test_entry_is_sent_only_to_its_replicas() -> None:
    async with LocalCluster() as cluster:
        node, *peers = await cluster.start_many(4)
        for payload in PAYLOADS:
            key = payload.key.packed
            others = set(node.ring().replicas_of(key)) - {node.id}
            assert set((await node.replicator.replicate([payload], now())).accepted[key]) == others
            assert {peer.id for peer in peers if key in peer.store} == others


@in_virtual_time
async def test_next_node_substitutes_for_refusing_replica() -> None:
    async with LocalCluster() as cluster:
        node, full, *_ = await cluster.start_many(4)
        full.store.memory.capacity_bytes = 1
        for payload in PAYLOADS:
            holders = node.ring().replicas_of(payload.key.packed)
            replicas = await node.replicator.replicate([payload], now())
            assert len(replicas.accepted[payload.key.packed]) == len(set(holders) - {node.id})


@in_virtual_time
async def test_silent_replica_gets_one_substitute() -> None:
    async with LocalCluster() as cluster:
        node, *peers = await cluster.start_many(6)
        payload = next(each for each in PAYLOADS if node.id in node.ring().replicas_of(each.key.packed))
        for peer in peers:
            await node.roster.connections.connect(peer.id, 1.0)
            cluster.network.freeze(peer.host)
        started = now()
        assert not (await node.replicator.replicate([payload], started)).accepted
        assert now() - started == pytest.approx(2 * replicator.PUT_TIMEOUT_S)


@in_virtual_time
async def test_skipped_replication_is_delivered_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicator, "REPLICATIONS_MAX", 0)
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        await asyncio.sleep(60)
        node.store.put(PAYLOADS[0])
        await node.replicator.replicate_in_background(PAYLOADS[:1], now(), 1.0)
        assert entry_counts([peer]) == [0]
        await asyncio.sleep(12)
        assert entry_counts([peer]) == [1]


@in_virtual_time
async def test_request_does_not_wait_for_every_background_replica_on_a_slow_link():
    async with Cluster(2, encoder=lambda index: None, link=lambda index: parse_link("wifi:mbit=0.4")) as cluster:
        node, peer = cluster.nodes
        features = np.random.default_rng(0).normal(size=(32, 1024)).astype(np.float32)
        entries = [payloads.encode(features, each.key) for each in PAYLOADS]
        for payload in entries:
            await node.replicator.replicate_in_background([payload], now(), 0.1)
        started = now()
        assert await node.peer_selector.has(peer.id, [bytes(64)], 30.0) == set()
        assert now() - started < 3
        await asyncio.sleep(30)
        assert entry_counts([peer]) == [len(entries)]


@in_virtual_time
async def test_handover_sends_only_the_entries_that_no_replica_has() -> None:
    async with LocalCluster() as cluster:
        node, peers, ring = await start_leaving_node(cluster, 3)
        stores = {peer.id: peer.store for peer in peers}
        for payload in PAYLOADS[5:]:
            stores[ring.replicas_of(payload.key.packed)[1]].put(payload)
        assert await hand_over(node, ring, 10.0) == (5, True)
        assert all(payload.key.packed in stores[ring.replicas_of(payload.key.packed)[0]] for payload in PAYLOADS[:5])
        assert sum(entry_counts(peers)) == len(PAYLOADS)


@in_virtual_time
async def test_handover_sends_nothing_after_deadline() -> None:
    async with LocalCluster() as cluster:
        node, peers, ring = await start_leaving_node(cluster, 2)
        assert await hand_over(node, ring, 0.0) == (0, False)
        assert entry_counts(peers) == [0, 0]


@in_virtual_time
async def test_large_handover_makes_progress_before_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handover, "BATCH_KEYS", 1)
    async with LocalCluster() as cluster:
        node, peers, ring = await start_leaving_node(cluster, 2)
        cluster.network.slow_down(node.host, 0.05)  # A batch takes two round trips of 0.1 s: the query and the puts.
        assert await hand_over(node, ring, 1.85) == (9, False)
        assert sum(entry_counts(peers)) == 9


@in_virtual_time
async def test_handover_replaces_unresponsive_member_with_next_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handover, "BATCH_KEYS", 4)
    async with LocalCluster() as cluster:
        node, peers, ring = await start_leaving_node(cluster, 3)
        cluster.network.freeze(peers[1].host)
        assert await hand_over(node, ring, 10.0) == (len(PAYLOADS), True)
        assert sum(entry_counts([peers[0], peers[2]])) == len(PAYLOADS)


@in_virtual_time
async def test_member_that_hangs_during_handover_does_not_delay_others() -> None:
    async with LocalCluster() as cluster:
        node, (healthy, hanging), ring = await start_leaving_node(cluster, 2)
        put = node.peers.put_many

        async def freeze_and_put(*arguments, **options):
            cluster.network.freeze(hanging.host)
            return await put(*arguments, **options)

        node.peers.put_many = freeze_and_put
        started = now()
        assert await hand_over(node, ring, 10.0) == (len(PAYLOADS), True)
        assert now() - started <= handover.PUT_TIMEOUT_S + 0.1
        assert entry_counts([healthy, hanging]) == [len(PAYLOADS), 0]
