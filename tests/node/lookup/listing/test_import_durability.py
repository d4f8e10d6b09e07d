"""An imported entry counts as saved if any disk has it."""

from unittest.mock import AsyncMock

import pytest
from edgecache.node.lookup.listing.importer import UNSAVED
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .test_importer import bare_cluster, load, payload


@pytest.mark.parametrize(("flag", "outcome"), [(1, "stored"), (UNSAVED, "unsaved")])
@in_virtual_time
async def test_member_with_a_working_disk_makes_up_for_a_failing_one(flag, outcome):
    async with bare_cluster(2) as cluster:
        node = cluster.nodes[0]
        node.persistence.save_entries = AsyncMock(return_value=False)
        node.peers.check_disk = AsyncMock(side_effect=lambda member, keys, timeout_s: dict.fromkeys(keys, flag))
        assert await load(node, payload()) == {outcome: 1}
