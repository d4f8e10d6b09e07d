"""Paths that drop large packets."""

import asyncio
from unittest.mock import AsyncMock

import numpy as np
from edgecache.node.discovery.path_checker import CHECKS_MAX, PathChecker
from edgecache.protocol import payload as payloads
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.transport import InMemoryTransport
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .pools import PoolHarness


def stall_issues(node):
    return [issue for issue in node.reachability.issues(()) if "MTU" in issue.remedy]


async def put(cluster):
    features = np.random.default_rng(0).standard_normal((64, 384), np.float32)
    await cluster.nodes[0].writes.put(payloads.encode(features, cluster.key(b"image")))


@in_virtual_time
async def test_one_stalled_transfer_is_reported_until_the_path_is_repaired(monkeypatch):
    write, stalled = InMemoryTransport.write, set()

    def write_until_too_large(transport, data):
        if len(data) > 1280:
            stalled.add(transport)
        if transport not in stalled:
            write(transport, data)

    async with Cluster(2) as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(InMemoryTransport, "write", write_until_too_large)
            await put(cluster)
            for wait_s in 25, 300:
                await asyncio.sleep(wait_s)
                (issue,) = stall_issues(cluster.nodes[0])
                assert "reach n1," in issue.cause
        await asyncio.sleep(25)
        assert not stall_issues(cluster.nodes[0])


@in_virtual_time
async def test_outages_are_not_blamed_on_the_mtu():
    async with Cluster(3) as cluster:
        for outage_s in 8, 10, 40:
            cluster.network.cut("n0", "n1")
            asyncio.get_running_loop().call_later(outage_s, cluster.network.heal)
            await put(cluster)
            for _ in range(outage_s + 10):
                await asyncio.sleep(1)
                assert not stall_issues(cluster.nodes[0])


@in_virtual_time
async def test_members_beyond_the_limit_are_checked_after_a_later_stall():
    nodes = [str(number) for number in range(2 * CHECKS_MAX)]
    dial = AsyncMock(side_effect=OSError)
    checker = PathChecker(PoolHarness(*nodes).membership, dial)
    for node in nodes:
        checker.start_check(node)
    await asyncio.sleep(1)
    checker.start_check(nodes[-1])
    await asyncio.sleep(1)
    assert [call.args[0][0] for call in dial.call_args_list] == [*nodes[:CHECKS_MAX], nodes[-1]]
