"""Devices that change address, or suspend and resume."""

from __future__ import annotations

import asyncio

import pytest
from edgecache.node.discovery.membership import MemberState
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .helpers import make_payload


class StateWatcher:
    """Records each change in the state that the other nodes assign to one device."""

    def __init__(self, cluster: Cluster, index: int) -> None:
        self._cluster = cluster
        self._id = cluster.nodes[index].id
        self._others = [node for node in cluster.nodes if node.id != self._id]
        self.seen: list[MemberState] = []
        self._task = asyncio.ensure_future(self._watch())

    async def _watch(self) -> None:
        last: dict[str, MemberState] = {}
        while True:
            for node in self._others:
                member = node.membership.get(self._id)
                if member is not None and last.get(node.id) != member.state:
                    last[node.id] = member.state
                    self.seen.append(member.state)
            await asyncio.sleep(0.05)

    def stop(self) -> list[MemberState]:
        self._task.cancel()
        return self.seen


@pytest.mark.parametrize("size", [3, 12])
@in_virtual_time
async def test_address_change_is_discovered_immediately(size: int) -> None:
    async with Cluster(size, can_move=True) as cluster:
        await asyncio.sleep(5)
        watcher = StateWatcher(cluster, 0)
        cluster.change_address(0)
        assert await cluster.wait_until(cluster.addresses_converged) < 4
        await asyncio.sleep(20)
        assert watcher.stop() == [MemberState.ALIVE] * (size - 1)


@in_virtual_time
async def test_device_restarted_at_new_address_receives_replicas() -> None:
    async with Cluster(3, can_move=True) as cluster:
        cluster.network.suspend("n0")
        await asyncio.sleep(4)
        cluster.network.wake("n0")  # A node that was suspected once reports it, and the others count that.
        await asyncio.sleep(5)
        await cluster.crash(0)
        cluster.change_address(0)
        await cluster.restart(0)
        assert await cluster.wait_until(lambda: cluster.membership_converged() and cluster.addresses_converged()) < 6
        begin = asyncio.get_running_loop().time()
        for number in range(20):
            stored = await cluster.nodes[1].writes.put(make_payload(1.0, b"%d" % number))
            assert stored.copies >= 2
        assert asyncio.get_running_loop().time() - begin < 1


@in_virtual_time
async def test_swapped_addresses_do_not_confuse_identities() -> None:
    async with Cluster(4, can_move=True) as cluster:
        await asyncio.sleep(5)
        cluster.network.change_address("n0", "between")
        cluster.network.change_address("n1", "n0")
        cluster.network.change_address("n0", "n1")
        assert await cluster.wait_until(cluster.addresses_converged) < 6
        await asyncio.sleep(10)
        assert cluster.membership_converged()
        assert cluster.addresses_converged()


@pytest.mark.parametrize("has_new_address", [False, True])
@in_virtual_time
async def test_a_device_that_wakes_up_is_back_within_seconds(has_new_address: bool) -> None:
    async with Cluster(4, can_move=True) as cluster:
        cluster.network.suspend("n0")
        await asyncio.sleep(600)
        if has_new_address:
            cluster.change_address(0)
        cluster.network.wake("n0")
        assert await cluster.wait_until(lambda: cluster.membership_converged() and cluster.addresses_converged()) < 10
