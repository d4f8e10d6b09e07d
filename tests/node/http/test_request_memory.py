"""Tests for the request memory budget. `tests/system/test_request_memory.py` measures a real process."""

from __future__ import annotations

import asyncio
import json

import pytest
from edgecache.compat import aio
from edgecache.node.http.bodies import BodyReader, parse_json
from edgecache.node.http.problems import Problem
from edgecache.node.http.request_memory import MIB, MemoryBudget, choose_limits
from edgecache.protocol import api
from edgecache.simulations.machines.virtual_time import in_virtual_time


@pytest.mark.parametrize(
    ("sizes", "limits"),
    [((512, 128, 4096), [42, 42]), ((16384, 16, 16), [256, 32]), ((16384, 4096, 8192), [1024, 256])],
)
def test_limits_follow_the_device(sizes: tuple[int, ...], limits: list[int]) -> None:
    assert [limit // MIB for limit in choose_limits(*(size * MIB for size in sizes))] == limits


@in_virtual_time
async def test_request_larger_than_the_budget_runs_alone_and_is_not_overtaken() -> None:
    budget = MemoryBudget(10)
    await budget.acquire(5)
    large, later = (asyncio.ensure_future(budget.acquire(size)) for size in (20, 1))
    await asyncio.sleep(1)
    budget.release(5)
    await large
    assert not later.done()
    budget.release(20)
    await later


@in_virtual_time
async def test_full_queue_rejects_immediately() -> None:
    budget = MemoryBudget(32 * MIB)
    tasks = [asyncio.ensure_future(budget.acquire(32 * MIB)) for _ in range(66)]
    await asyncio.sleep(1)
    assert [task.done() for task in tasks] == [True, *[False] * 64, True]
    assert all(isinstance(error, Problem) for error in await asyncio.gather(*tasks[1:], return_exceptions=True))


@in_virtual_time
async def test_work_that_outlives_its_request_blocks_only_large_requests() -> None:
    bodies, finished = BodyReader(MIB, MIB), asyncio.Event()
    with pytest.raises(TimeoutError):
        async with aio.timeout(1), bodies.reserve(MIB):
            await bodies.shield(finished.wait(), MIB)
    with pytest.raises(Problem, match="Cannot buffer"):
        await bodies.reserve(MIB).__aenter__()
    async with bodies.reserve(1000):
        finished.set()
    async with bodies.reserve(MIB):
        pass


@pytest.mark.parametrize("ensure_ascii", [True, False])
def test_wide_characters_are_limited_only_in_long_strings(ensure_ascii: bool) -> None:
    inputs = ['a "😀"', "A+\n" * MIB]
    body = json.dumps({"input": inputs}, ensure_ascii=ensure_ascii).replace("+", "\\u002B")
    assert parse_json(body.encode(), api.Inputs).input == inputs
    with pytest.raises(Problem, match="non-ASCII string"):
        parse_json(json.dumps({"input": "".join(inputs)}, ensure_ascii=ensure_ascii).encode(), api.Inputs)
