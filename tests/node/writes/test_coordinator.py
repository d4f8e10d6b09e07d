"""What the node that receives a put does with its own copy."""

import asyncio
from unittest.mock import AsyncMock

from edgecache.node.tiers.tier import Role
from edgecache.protocol.fences import Fence
from edgecache.protocol.payload import STAMP_MAX
from edgecache.simulations.checkers.consistency.fleet import Fleet
from edgecache.simulations.checkers.consistency.numbered import numbered_key, numbered_payload
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.node.indexed_files.helpers import features_of, key_of, running, store


@in_virtual_time
async def test_put_that_its_replicas_have_missed_is_not_evicted_first(monkeypatch):
    async with running(3) as fleet:
        node, *replicas = fleet.cluster.nodes
        number = next(n for n in range(99) if node.id not in node.ring().replicas_of(key_of(n).packed))
        key = key_of(number).packed
        await store(replicas[0], [number])
        await asyncio.sleep(8)
        monkeypatch.setattr(node.peers, "put_many", AsyncMock(return_value=None))
        assert (await node.writes.put(features_of(number))).copies == 1
        assert all(node.peers.is_reported_by(replica.id, key) for replica in replicas)
        assert node.placement.role_of(key) is Role.COPY
        await fleet.kill(0, is_power_cut=True)
        await fleet.cluster.restart(0)
        await asyncio.sleep(3)
        assert fleet.cluster.nodes[0].store.is_on_disk(key)


@in_virtual_time
async def test_repeated_delete_reports_what_its_first_try_has_dropped():
    async with Fleet(3).cluster as cluster:
        node, key = cluster.nodes[0], numbered_key(0)
        await node.writes.put(numbered_payload(key, 1))
        fence = Fence(7, node.writes.clock(), STAMP_MAX)
        copies = await node.writes.delete([key.digest], fence=fence)
        assert await cluster.nodes[1].writes.delete([key.digest], fence=fence) == copies > 0
        assert await node.writes.delete([key.digest], fence=Fence(8, node.writes.clock(), STAMP_MAX)) == 0
