"""A request with an image asks the next replica when the first is slow, instead of waiting for the encoder."""

import asyncio
from unittest.mock import Mock

import pytest
from edgecache.node.lookup.race import EncodeRace
from edgecache.node.peers.cost_model import HEDGE_DEFAULT_S, CostModel
from edgecache.simulations.machines.virtual_time import in_virtual_time


@pytest.mark.parametrize(
    ("first_s", "asked", "elapsed_s"), [(0.01, ["a"], 0.01), (60.0, ["a", "b"], HEDGE_DEFAULT_S + 0.01)]
)
@in_virtual_time
async def test_second_replica_is_asked_only_when_the_first_is_overdue(first_s, asked, elapsed_s):
    async def fetch(state, node, timeout_s):
        fetched.append(node)
        return await asyncio.sleep(first_s if node == "a" else 0.01, node)

    loop, fetched = asyncio.get_running_loop(), []
    race, began = EncodeRace(Mock(), Mock(), Mock(), accepts=Mock(), name="n0", now=loop.time), loop.time()
    race._encode_finish_time, race._fetch_from = lambda state: 0.0, fetch
    state = Mock(lease_wait_until=0.0, costs=CostModel())
    assert await race._fetch_hedged(state, ["a", "b"], began + 1) == asked[-1]
    assert (fetched, loop.time() - began) == (asked, pytest.approx(elapsed_s))
