"""Rebalancing and replica repair after membership changes."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence

import numpy as np
import pytest
from edgecache.cli.support.formatting import format_status
from edgecache.node.node import Node
from edgecache.node.peers.deadline import Deadline
from edgecache.node.peers.peer_search import PeerSearch
from edgecache.node.peers.replication import copier as limits
from edgecache.node.ring.recent_rings import REBALANCE_DELAY_S
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.monitoring import ReplicaStatus
from edgecache.protocol.payload import Payload
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.machines.virtual_time import in_virtual_time, run

from benchmarks.cluster.repair import simulate

ENCODER = EncoderIdentity.declared("mine", "1")
NUMBERS = range(300)


def _features(number: int) -> Payload:
    return payloads.encode(np.full((1, 4), 1.0, np.float32), FeatureKey(digest_of(b"%d" % number), ENCODER))


ENTRIES = [_features(number) for number in NUMBERS]


def _cluster(size: int, replicas: int) -> Cluster:
    return Cluster(size, copies=replicas, encoder=lambda index: None)


async def _put_all(cluster: Cluster) -> None:
    for number, entry in enumerate(ENTRIES):
        await cluster.nodes[number % len(cluster.nodes)].writes.put(entry)


def _running(cluster: Cluster) -> list[int]:
    return [index for index in range(len(cluster.nodes)) if cluster.is_running(index)]


def _is_placed(cluster: Cluster) -> bool:
    """Return whether every key is on all of its holders and rebalancing has finished."""
    nodes = {cluster.nodes[index].id: cluster.nodes[index] for index in _running(cluster)}
    ring = next(iter(nodes.values())).ring()
    return all(node.rebalancer.is_done for node in nodes.values()) and all(
        holder in nodes and entry.key.packed in nodes[holder].store
        for entry in ENTRIES
        for holder in ring.replicas_of(entry.key.packed)
    )


async def _settled_holders(cluster: Cluster, entry: Payload) -> list[Node]:
    """Return the nodes that should hold `entry` after rebalancing."""
    await cluster.wait_until(lambda: all(node.rebalancer.is_done for node in cluster.nodes), 60.0)
    nodes = {node.id: node for node in cluster.nodes}
    return [nodes[holder] for holder in cluster.nodes[0].ring().replicas_of(entry.key.packed)]


async def _read_continuously(cluster: Cluster, indices: Sequence[int]) -> None:
    """Assert in a loop that every node finds every key. Results are not cached, since that would hide misses."""
    number, now = 0, asyncio.get_running_loop().time
    while True:
        node = cluster.nodes[indices[number % len(indices)]]
        entry = ENTRIES[number % len(ENTRIES)]
        if entry.key.packed not in node.store:
            found = []
            search = PeerSearch(node.peer_selector, [entry.key.packed], Deadline(now), now)
            await search.fetch(lambda _, got, found=found: found.extend(got) or [each.key.packed for each in got])
            assert found, f"{entry.key} was not found by {node.name}"
        number += 7
        await asyncio.sleep(0.05)


@pytest.mark.parametrize("replicas", [1, 2])
def test_new_member_receives_its_share_without_misses(replicas: int) -> None:
    async def day() -> None:
        async with _cluster(4, replicas) as cluster:
            await asyncio.sleep(2 * REBALANCE_DELAY_S)
            await _put_all(cluster)
            reader = asyncio.ensure_future(_read_continuously(cluster, range(4)))
            newcomer = await cluster.join()
            await cluster.wait_until(cluster.membership_converged)
            newcomer_reader = asyncio.ensure_future(_read_continuously(cluster, [4]))
            assert await cluster.wait_until(lambda: _is_placed(cluster), 120.0) > REBALANCE_DELAY_S / 2
            moved = sum(node.stats.moved for node in cluster.nodes)
            share = sum(newcomer.id in newcomer.ring().replicas_of(entry.key.packed) for entry in ENTRIES)
            assert moved == share <= 1.3 * len(ENTRIES) * replicas / 5
            for task in (reader, newcomer_reader):
                assert not task.done() or task.result()
                task.cancel()

    run(day())


def test_replicas_are_restored_after_node_failure() -> None:
    async def day() -> None:
        async with _cluster(5, 2) as cluster:
            await asyncio.sleep(2 * REBALANCE_DELAY_S)
            await _put_all(cluster)
            await cluster.crash(0)
            await cluster.wait_until(cluster.membership_converged)
            await cluster.wait_until(lambda: _is_placed(cluster), 120.0)
            await cluster.crash(1)
            await cluster.wait_until(cluster.membership_converged)
            for entry in ENTRIES:
                assert await cluster.nodes[2].lookup.find_and_count(entry.key) is not None

    run(day())


def test_ring_change_during_rebalance_sends_no_duplicates() -> None:
    async def day() -> None:
        async with _cluster(3, 2) as cluster:
            await asyncio.sleep(2 * REBALANCE_DELAY_S)
            await _put_all(cluster)
            await cluster.join()
            await cluster.wait_until(lambda: any(node.stats.moved > 0 for node in cluster.nodes), 60.0)
            assert not _is_placed(cluster)
            await cluster.join()
            await cluster.wait_until(lambda: _is_placed(cluster), 120.0)
            ring = cluster.nodes[0].ring()
            new = sum(
                holder in (cluster.nodes[3].id, cluster.nodes[4].id)
                for entry in ENTRIES
                for holder in ring.replicas_of(entry.key.packed)
            )
            # The slack covers transfers for the intermediate ring.
            assert sum(node.stats.moved for node in cluster.nodes) <= new + 100

    run(day())


def test_a_restarted_node_gets_back_only_what_it_lost() -> None:
    async def day() -> None:
        async with _cluster(4, 2) as cluster:
            await asyncio.sleep(2 * REBALANCE_DELAY_S)
            await _put_all(cluster)
            await cluster.crash(0)
            await asyncio.sleep(2.0)
            restarted = await cluster.restart(0)
            await cluster.wait_until(lambda: _is_placed(cluster), 60.0)
            await asyncio.sleep(10.0)
            owned = sum(restarted.id in restarted.ring().replicas_of(entry.key.packed) for entry in ENTRIES)
            assert sum(node.stats.moved for node in cluster.nodes) == owned

    run(day())


@pytest.mark.parametrize("writer_crashes", [False, True])
def test_owner_receives_missed_puts_after_short_outage(writer_crashes: bool) -> None:
    async def day() -> None:
        async with _cluster(4, 2) as cluster:
            await asyncio.sleep(2 * REBALANCE_DELAY_S)
            *others, absent = cluster.nodes
            for node in others:
                cluster.network.cut(absent.name, node.name)
            await cluster.wait_until(
                lambda: all(absent.id not in node.ring().nodes for node in others), REBALANCE_DELAY_S
            )
            for entry in ENTRIES:
                await others[0].writes.put(entry)
            assert not len(absent.store.memory)
            if writer_crashes:  # The fallback nodes for the absent holder remain.
                await cluster.crash(0)
                await cluster.restart(0)
            cluster.network.heal()
            await cluster.wait_until(
                lambda: all(absent.id in node.ring().nodes for node in others[1:]), REBALANCE_DELAY_S
            )
            await cluster.wait_until(lambda: _is_placed(cluster), 120.0)

    run(day())


@pytest.mark.parametrize("is_owner_unresponsive", [False, True])
def test_replica_is_repaired_after_the_writer_has_lost_its_copy(is_owner_unresponsive: bool) -> None:
    """This happens if the nodes that owe the copy evict it, or drop it for a put through an older release."""

    async def scenario() -> None:
        async with _cluster(5, 2) as cluster:
            entry = ENTRIES[0]
            owner, replica = await _settled_holders(cluster, entry)
            others = [node for node in cluster.nodes if node not in (owner, replica)]
            cluster.network.freeze(replica.name)
            await others[0].writes.put(entry, is_fill=True)
            cluster.network.thaw(replica.name)
            await asyncio.sleep(0.1)  # The replica reads what was sent over any connection that was already open.
            for node in (*others, replica):
                node.local_writer.delete_unstamped([entry.key.packed])
            if is_owner_unresponsive:  # Allow for one attempt, since an unresponsive holder may have the entry.
                cluster.network.slow_down(owner.name, 2 * limits.QUERY_TIMEOUT_S)
                await asyncio.sleep(20)
                assert entry.key.packed not in replica.store
                cluster.network.slow_down(owner.name, 0.0)
            await cluster.wait_until(lambda: entry.key.packed in replica.store, 60.0)
            assert entry.key.packed in owner.store
            await cluster.wait_until(lambda: all(node.rebalancer.is_done for node in cluster.nodes), 60.0)

    run(scenario())


def test_fallback_node_hands_replicas_to_returning_owner() -> None:
    async def scenario() -> None:
        async with _cluster(5, 2) as cluster:
            entry = ENTRIES[0]
            owner, replica = await _settled_holders(cluster, entry)
            others = [index for index, node in enumerate(cluster.nodes) if node not in (owner, replica)]
            cluster.network.freeze(replica.name)
            stored = await cluster.nodes[others[0]].writes.put(entry)
            assert stored.copies == 3  # The writer, the owner and the fallback node, which should have evicted it.
            await cluster.crash(others[0])
            await cluster.restart(others[0])
            cluster.network.thaw(replica.name)
            await cluster.wait_until(lambda: entry.key.packed in replica.store, 60.0)

    run(scenario())


def test_replica_is_repaired_after_its_hints_are_lost() -> None:
    async def scenario() -> None:
        async with _cluster(5, 2) as cluster:
            entry = ENTRIES[0]
            owner, replica = await _settled_holders(cluster, entry)
            others = [index for index, node in enumerate(cluster.nodes) if node not in (owner, replica)]
            owner.local_writer.store(entry, asyncio.get_running_loop().time())  # No node has a hint for this entry.
            await cluster.crash(others[0])
            await cluster.restart(others[0])
            await cluster.wait_until(lambda: entry.key.packed in replica.store, 60.0)

    run(scenario())


@in_virtual_time
async def test_stray_entry_goes_to_every_replica_that_lacks_it():
    async with _cluster(4, 2) as cluster:
        entry = ENTRIES[0]
        owner, replica = await _settled_holders(cluster, entry)
        substitute, bystander = (node for node in cluster.nodes if node not in (owner, replica))
        substitute.local_writer.store(entry, asyncio.get_running_loop().time())
        await cluster.wait_until(lambda: all(entry.key.packed in node.store for node in (owner, replica)), 60.0)
        assert entry.key.packed not in bystander.store


def test_owner_that_returns_before_rebalancing_is_repaired() -> None:
    async def scenario() -> None:
        async with _cluster(5, 2) as cluster:
            entry = ENTRIES[0]
            owner, replica = await _settled_holders(cluster, entry)
            others = [node for node in cluster.nodes if node is not replica]
            cluster.network.freeze(replica.name)
            await next(node for node in others if node is not owner).writes.put(entry)
            await cluster.wait_until(lambda: all(replica.id not in node.ring().nodes for node in others), 20.0)
            for node in others:
                await node.rebalancer.repairer.run()  # A repair may be running while the membership changes.
            cluster.network.thaw(replica.name)
            await cluster.wait_until(lambda: entry.key.packed in replica.store, 60.0)
            await cluster.wait_until(lambda: all(node.rebalancer.is_done for node in cluster.nodes), 60.0)

    run(scenario())


@in_virtual_time
async def test_most_valuable_entries_move_first() -> None:
    async with Cluster(1, encoder=lambda index: None, link=lambda index: LINKS["4g"]) as cluster:
        await asyncio.sleep(2 * REBALANCE_DELAY_S)
        await _put_all(cluster)
        hot = [ENTRIES[number] for number in (250, 3, 120)]
        for entry in hot:
            assert await cluster.nodes[0].lookup.find_and_count(entry.key) is not None
        newcomer = await cluster.join()
        await cluster.wait_until(lambda: len(newcomer.store.memory) > 0, 60.0)
        assert len(newcomer.store.memory) < len(ENTRIES)
        assert all(entry.key.packed in newcomer.store for entry in hot)


@pytest.mark.parametrize(("link", "size", "count"), [("lan", 3, 200), ("wifi", 3, 100), ("wifi", 8, 1000)])
def test_all_nodes_together_repair_at_a_fifth_of_the_link(link: str, size: int, count: int) -> None:
    repair = run(simulate(link, size, 196, count, idle_s=3.0))
    # A node measures what one connection carries. On Wi-Fi, packet loss keeps that well below the channel's rate.
    link_bytes_per_s = 10**8 / InMemoryNetwork(LINKS[link]).path("a", "b").transmit(0.0, 10**8)
    assert 0.1 < repair.bytes_per_s / link_bytes_per_s < 0.28
    assert np.median(repair.busy_s) < 1.25 * np.median(repair.idle_s)


@in_virtual_time
async def test_small_entries_share_messages() -> None:
    async with _cluster(1, 2) as cluster:
        await _put_all(cluster)
        node, sizes = cluster.nodes[0], []
        put_many = node.peers.put_many

        async def count_and_put(peer, window, *arguments, **options):
            sizes.append(len(window))
            return await put_many(peer, window, *arguments, **options)

        node.peers.put_many = count_and_put
        await cluster.join()
        await cluster.wait_until(cluster.membership_converged)
        await cluster.wait_until(lambda: _is_placed(cluster), 60.0)
        assert sum(sizes) == len(ENTRIES)
        assert len(sizes) <= 4


@in_virtual_time
async def test_transfer_resumes_after_replica_hangs() -> None:
    async with Cluster(1, encoder=lambda index: None, link=lambda index: LINKS["4g"]) as cluster:
        await asyncio.sleep(2 * REBALANCE_DELAY_S)
        await _put_all(cluster)
        newcomer = await cluster.join()
        await cluster.wait_until(lambda: len(newcomer.store.memory) > 0, 60.0)
        cluster.network.freeze(newcomer.name)
        await asyncio.sleep(2 * limits.PUT_TIMEOUT_S)
        assert len(newcomer.store.memory) < len(ENTRIES)
        cluster.network.thaw(newcomer.name)
        await cluster.wait_until(cluster.membership_converged)
        await cluster.wait_until(lambda: _is_placed(cluster), 120.0)


@in_virtual_time
async def test_status_follows_a_repair() -> None:
    async with Cluster(3, encoder=lambda index: None, link=lambda index: LINKS["4g"]) as cluster:
        await asyncio.sleep(2 * REBALANCE_DELAY_S)
        for node in cluster.nodes:
            for entry in ENTRIES:
                if node.id in node.ring().replicas_of(entry.key.packed):
                    node.store.put(entry)
        node = cluster.nodes[2]

        def lines() -> list[str]:
            return format_status(node.status.cluster(), node.status.counters())

        assert "replicas  2 per entry" in lines()
        await cluster.crash(0)
        await cluster.wait_until(cluster.membership_converged)
        repairing = "replicas  may be fewer than 2: the members have changed, and copying has not finished"
        assert {repairing, "          rebalancing starts when the membership is stable"} <= set(lines())
        await cluster.wait_until(lambda: node.rebalancer.status().rebalancing == "copying", 20.0)
        assert repairing in lines()
        assert any(re.fullmatch(r" +rebalancing: \d+ of \d+ entries checked \(\d+%\)", line) for line in lines())
        assert node.status.activity().replicas.shortage
        await cluster.wait_until(lambda: _is_placed(cluster), 60.0)
        assert node.rebalancer.status() == ReplicaStatus(2)
        await cluster.crash(1)
        await asyncio.sleep(3 * REBALANCE_DELAY_S)
        assert "replicas  may be fewer than 2: only 1 member is online" in lines()


@in_virtual_time
async def test_join_is_not_reported_as_a_shortage() -> None:
    async with _cluster(2, 2) as cluster:
        await asyncio.sleep(2 * REBALANCE_DELAY_S)
        await _put_all(cluster)
        node = cluster.nodes[0]
        await cluster.join()
        await cluster.wait_until(cluster.membership_converged)
        assert node.rebalancer.status() == ReplicaStatus(2, "waiting", 0, len(ENTRIES))
