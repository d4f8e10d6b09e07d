"""Rebalancing and replica repair after membership changes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import numpy as np
import pytest
from edgecache.node.lookup.batch_search import BatchSearch
from edgecache.node.members.ring_history import REBALANCE_DELAY_S
from edgecache.node.node import Node
from edgecache.node.placement import rebalancer as limits
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.payload import Payload
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.virtual_time import run

MINE = EncoderIdentity.declared("mine", "1")
NUMBERS = range(300)


def _features(number: int) -> Payload:
    return payloads.encode(np.full((1, 4), 1.0, np.float32), FeatureKey(digest_of(b"%d" % number), MINE))


MADE = [_features(number) for number in NUMBERS]


def _cluster(size: int, copies: int) -> Cluster:
    return Cluster(size, copies=copies, encoder=lambda index: None)


async def _put_all(cluster: Cluster) -> None:
    for number, made in enumerate(MADE):
        await cluster.nodes[number % len(cluster.nodes)].writes.put(made)


def _running(cluster: Cluster) -> list[int]:
    return [index for index in range(len(cluster.nodes)) if cluster.is_running(index)]


def _is_placed(cluster: Cluster) -> bool:
    """Whether every key is on all of its holders, and no node moves any more."""
    nodes = {cluster.nodes[index].id: cluster.nodes[index] for index in _running(cluster)}
    ring = next(iter(nodes.values())).ring()
    return all(node.rebalancer.is_done for node in nodes.values()) and all(
        holder in nodes and made.key.packed in nodes[holder].store
        for made in MADE
        for holder in ring.holders(made.key.packed)
    )


async def _settled_holders(cluster: Cluster, made: Payload) -> list[Node]:
    """The nodes that should hold `made`, once no key moves any more."""
    await cluster.wait_until(lambda: all(node.rebalancer.is_done for node in cluster.nodes), 60.0)
    nodes = {node.id: node for node in cluster.nodes}
    return [nodes[holder] for holder in cluster.nodes[0].ring().holders(made.key.packed)]


async def _ask_all_the_while(cluster: Cluster, asked_on: Sequence[int]) -> None:
    """Assert that every node finds every key, however often; found features are not kept, which would help."""
    number, now = 0, asyncio.get_running_loop().time
    while True:
        node = cluster.nodes[asked_on[number % len(asked_on)]]
        made = MADE[number % len(MADE)]
        if made.key.packed not in node.store:
            search = BatchSearch(node.peer_selector, accepts=lambda payload, min_fidelity: True, now=now)
            found, _ = await search.find([made.key], now() + 2.0)
            assert found, f"{made.key} was not found by {node.name}"
        number += 7
        await asyncio.sleep(0.05)


@pytest.mark.parametrize("copies", [1, 2])
def test_new_member_receives_its_share_without_misses(copies: int) -> None:
    async def day() -> None:
        async with _cluster(4, copies) as cluster:
            await asyncio.sleep(2 * REBALANCE_DELAY_S)
            await _put_all(cluster)
            asking = asyncio.ensure_future(_ask_all_the_while(cluster, range(4)))
            newcomer = await cluster.join()
            await cluster.wait_until(cluster.membership_converged)
            asking_newcomer = asyncio.ensure_future(_ask_all_the_while(cluster, [4]))
            assert await cluster.wait_until(lambda: _is_placed(cluster), 120.0) > REBALANCE_DELAY_S / 2
            moved = sum(node.stats.moved for node in cluster.nodes)
            share = sum(newcomer.id in newcomer.ring().holders(made.key.packed) for made in MADE)
            assert moved == share <= 1.3 * len(MADE) * copies / 5
            for task in (asking, asking_newcomer):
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
            for made in MADE:
                assert await cluster.nodes[2].lookup.get(made.key) is not None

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
                for made in MADE
                for holder in ring.holders(made.key.packed)
            )
            assert sum(node.stats.moved for node in cluster.nodes) <= new + 100  # what was brought to the ring between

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
            theirs = sum(restarted.id in restarted.ring().holders(made.key.packed) for made in MADE)
            assert sum(node.stats.moved for node in cluster.nodes) == theirs

    run(day())


@pytest.mark.parametrize("maker_dies", [False, True])
def test_owner_receives_missed_puts_after_short_outage(maker_dies: bool) -> None:
    async def day() -> None:
        async with _cluster(4, 2) as cluster:
            await asyncio.sleep(2 * REBALANCE_DELAY_S)
            *others, away = cluster.nodes
            for node in others:
                cluster.network.cut(away.name, node.name)
            await cluster.wait_until(
                lambda: all(away.id not in node.ring().nodes for node in others), REBALANCE_DELAY_S
            )
            for made in MADE:
                await others[0].writes.put(made)
            assert not len(away.store.memory)
            if maker_dies:  # the stand-ins for the absent holder remain
                await cluster.crash(0)
                await cluster.restart(0)
            cluster.network.heal()
            await cluster.wait_until(
                lambda: all(away.id in node.ring().nodes for node in others[1:]), REBALANCE_DELAY_S
            )
            await cluster.wait_until(lambda: _is_placed(cluster), 120.0)

    run(day())


@pytest.mark.parametrize("is_owner_silent", [False, True])
def test_backlog_is_delivered_by_node_without_local_replica(is_owner_silent: bool) -> None:
    """This happens if the nodes that owe the copy evict it, or drop it for a put through an older release."""

    async def story() -> None:
        async with _cluster(5, 2) as cluster:
            made = MADE[0]
            owner, replica = await _settled_holders(cluster, made)
            others = [node for node in cluster.nodes if node not in (owner, replica)]
            cluster.network.freeze(replica.name)
            await others[0].writes.put(made, is_fill=True)
            for node in others:
                node.local_writer.delete_unstamped([made.key.packed])
            cluster.network.thaw(replica.name)
            if is_owner_silent:  # time for one attempt: a silent holder may have it
                cluster.network.slow_down(owner.name, 2 * limits.QUERY_TIMEOUT_S)
                await asyncio.sleep(2 * limits.HINT_RETRY_S)
                assert made.key.packed not in replica.store
                cluster.network.slow_down(owner.name, 0.0)
            await cluster.wait_until(lambda: made.key.packed in replica.store, 60.0)
            assert made.key.packed in owner.store
            await cluster.wait_until(lambda: all(node.rebalancer.is_done for node in cluster.nodes), 60.0)

    run(story())


def test_fallback_node_hands_replicas_to_returning_owner() -> None:
    async def story() -> None:
        async with _cluster(5, 2) as cluster:
            made = MADE[0]
            owner, replica = await _settled_holders(cluster, made)
            others = [index for index, node in enumerate(cluster.nodes) if node not in (owner, replica)]
            cluster.network.freeze(replica.name)
            stored = await cluster.nodes[others[0]].writes.put(made)
            assert stored.copies == 3  # the maker, the owner, and the stand-in, though it should have forgotten
            await cluster.crash(others[0])
            await cluster.restart(others[0])
            cluster.network.thaw(replica.name)
            await cluster.wait_until(lambda: made.key.packed in replica.store, 60.0)

    run(story())


def test_backlog_is_retained_for_owner_that_returns_in_time() -> None:
    async def story() -> None:
        async with _cluster(5, 2) as cluster:
            made = MADE[0]
            owner, replica = await _settled_holders(cluster, made)
            others = [node for node in cluster.nodes if node is not replica]
            cluster.network.freeze(replica.name)
            await next(node for node in others if node is not owner).writes.put(made)
            await cluster.wait_until(lambda: all(replica.id not in node.ring().nodes for node in others), 20.0)
            for node in others:
                await node.rebalancer._deliver_hints()  # it may be at it while the members change
            cluster.network.thaw(replica.name)
            await cluster.wait_until(lambda: made.key.packed in replica.store, 60.0)
            await cluster.wait_until(lambda: all(node.rebalancer.is_done for node in cluster.nodes), 60.0)

    run(story())


def test_rebalancing_is_rate_limited_and_ordered_by_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "BYTES_PER_S", 1000)

    async def day() -> None:
        async with Cluster(1, encoder=lambda index: None) as cluster:
            await asyncio.sleep(2 * REBALANCE_DELAY_S)
            await _put_all(cluster)
            wanted = [MADE[number] for number in (250, 3, 120)]
            for made in wanted:
                assert await cluster.nodes[0].lookup.get(made.key) is not None
            newcomer = await cluster.join()
            await cluster.wait_until(lambda: cluster.nodes[0].stats.moved >= 3, 60.0)
            assert sorted(held.key.packed for held in newcomer.store.memory)[:3] == sorted(
                made.key.packed for made in wanted
            )
            before, began = cluster.nodes[0].stats.moved, asyncio.get_running_loop().time()
            await asyncio.sleep(20.0)
            moved = cluster.nodes[0].stats.moved - before
            assert 20 < moved * MADE[0].nbytes / (asyncio.get_running_loop().time() - began) < 1100

    run(day())
