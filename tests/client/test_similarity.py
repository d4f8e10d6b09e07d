"""How long a search waits for the members' indexes, on virtual time."""

import asyncio
from itertools import count, cycle

import pytest
from edgecache.client.similarity import STALL_S, Similar, wait_for_indexes
from edgecache.simulations.machines.virtual_time import in_virtual_time


@pytest.mark.parametrize(
    ("counts", "delay_s", "timeout_s", "unread", "elapsed_s"),
    [
        pytest.param([0], 1, None, 0, 1, id="ready"),
        pytest.param(count(99, -1), 1, None, 0, 100, id="advancing"),
        pytest.param(count(99, -1), 1, 30.5, 70, 30.5, id="timeout"),
        pytest.param([1, 1, 1, *range(49, -1, -1)], 1, None, 0, 53, id="disk opens late"),
        pytest.param(cycle([7]), 1, None, 7, 1 + STALL_S, id="stalled"),
        pytest.param(cycle([7, 3]), 1, None, 3, 2 + STALL_S, id="swinging"),
        pytest.param(count(7), 0.125, None, 8, 0.25, id="full index"),
    ],
)
@in_virtual_time
async def test_search_waits_only_while_the_indexes_advance(counts, delay_s, timeout_s, unread, elapsed_s):
    counts, now = iter(counts), asyncio.get_running_loop().time

    async def search():
        matches = Similar()
        matches.unread = next(counts)
        return await asyncio.sleep(delay_s, matches)

    started_at = now()
    assert (await wait_for_indexes(search, timeout_s)).unread == unread
    assert now() - started_at == pytest.approx(elapsed_s)
