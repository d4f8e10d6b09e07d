"""Tests for the request memory budget. `tests/system/test_request_memory.py` measures a real process."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
from edgecache.compat import aio
from edgecache.node.api.http.bodies import BodyReader, parse_json
from edgecache.node.api.http.image_budgets import ImageBudgets
from edgecache.node.api.http.problems import Problem
from edgecache.node.api.http.request_memory import MIB, RESERVE_TIMEOUT_S, MemoryBudget, choose_limits
from edgecache.protocol import api
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import OWN
from tests.node.secondary_encoders import THIRD, Model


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
    bodies.budget_for(MIB).charge_until(asyncio.ensure_future(finished.wait()), MIB)
    with pytest.raises(Problem, match="Cannot buffer"):
        await bodies.reserve(MIB).__aenter__()
    async with bodies.reserve(1000):
        finished.set()
    async with bodies.reserve(MIB):
        pass


@pytest.mark.parametrize("ensure_ascii", [True, False])
def test_wide_characters_are_limited_only_in_long_strings(ensure_ascii: bool) -> None:
    inputs = ['a "😀"', "A+\n" * (MIB // 3)]
    body = json.dumps({"input": inputs}, ensure_ascii=ensure_ascii).replace("+", "\\u002B")
    assert parse_json(body.encode(), api.Inputs).input == inputs
    with pytest.raises(Problem, match="non-ASCII string"):
        parse_json(json.dumps({"input": "".join(inputs)}, ensure_ascii=ensure_ascii).encode(), api.Inputs)


@pytest.mark.parametrize("size", [MIB, 16 * MIB // 64])
@pytest.mark.parametrize("slow", [None, "second"])
@in_virtual_time
async def test_images_for_a_slow_model_leave_memory_for_the_others(slow, size):
    async with LocalCluster() as cluster, AsyncExitStack() as held:
        node = await cluster.start(secondary=[Model(), Model(THIRD)])
        bodies = BodyReader(16 * MIB, 16 * MIB)
        images = ImageBudgets(bodies, node.versions.registry, node.encoders.local)
        waiting = [
            asyncio.ensure_future(held.enter_async_context(images.select(slow).reserve(size))) for _ in range(40)
        ]
        await asyncio.sleep(1)
        assert not waiting[-1].done()
        with pytest.raises(Problem, match="Cannot buffer"):
            await held.enter_async_context(images.select(slow).attribute(size))
        async with aio.timeout(0.1), images.select("third").reserve(size), bodies.reserve(size):
            await asyncio.sleep(0)
        await asyncio.gather(*waiting, return_exceptions=True)


@in_virtual_time
async def test_only_model_has_the_whole_budget_under_either_name():
    async with LocalCluster() as cluster:
        node = await cluster.start()
        images = ImageBudgets(BodyReader(MIB, 2 * MIB), node.versions.registry, node.encoders.local)
        assert images.select(None) is images.select(OWN.name)
        async with aio.timeout(0.1), images.select(None).reserve(MIB), images.select(None).reserve(MIB):
            await asyncio.sleep(0)


@pytest.mark.parametrize("ending", ["\\", '\\"', "\\u1234", "é"])
def test_escapes_neither_hide_nor_imitate_a_wide_string(ending):
    inputs = ["😀" + ending, "A" * MIB + ending]
    assert parse_json(json.dumps({"input": inputs}).encode(), api.Inputs).input == inputs
    inputs[1] += "😀"
    with pytest.raises(Problem, match="non-ASCII string"):
        parse_json(json.dumps({"input": inputs}).encode(), api.Inputs)


async def stream(bodies, size_mib, pause_s=0.01):
    """Read a body without Content-Length that pauses after each MiB, and return the status."""

    async def chunks():
        for _ in range(size_mib):
            yield bytes(MIB)
            await asyncio.sleep(pause_s)

    request = SimpleNamespace(content_length=None, headers={}, content=SimpleNamespace(iter_any=chunks))
    try:
        async with bodies.read(request) as body:
            assert len(body) == size_mib * MIB
    except Problem as problem:
        return problem.status
    return 200


async def hold(bodies, size_mib, duration_s):
    async with bodies.reserve(size_mib * MIB):
        await asyncio.sleep(duration_s)


@in_virtual_time
async def test_slow_streams_leave_the_rest_of_the_budget_to_others():
    bodies = BodyReader(64 * MIB, 16 * MIB)
    streams = asyncio.gather(stream(bodies, 3, pause_s=15), stream(bodies, 3, pause_s=15))
    await asyncio.sleep(31)
    await aio.wait_for(hold(bodies, 8, 0), 0.1)
    assert await streams == [200, 200]


@pytest.mark.parametrize("size_mib", [12, 24])
@in_virtual_time
async def test_large_stream_finishes_beside_a_folder(size_mib):
    bodies = BodyReader(64 * MIB, 16 * MIB)

    async def index(duration_s):
        while not upload.done():
            await hold(bodies, 3, duration_s)

    upload = asyncio.ensure_future(stream(bodies, size_mib))
    await asyncio.gather(*(index(1 + lane / 7) for lane in range(8)))
    assert await upload == 200


@pytest.mark.parametrize(
    ("sizes_mib", "busy_s", "statuses"),
    [([4, 4, 4], 5, [200, 200, 200]), ([14, 14], 5, [200, 429]), ([8], RESERVE_TIMEOUT_S + 1, [429])],
    ids=["streams that fit together", "streams that would deadlock", "timeout"],
)
@in_virtual_time
async def test_streams_wait_to_grow_and_return_their_memory(sizes_mib, busy_s, statuses):
    bodies = BodyReader(64 * MIB, 16 * MIB)
    requests = asyncio.gather(hold(bodies, 12, busy_s), *(stream(bodies, size) for size in sizes_mib))
    assert sorted((await aio.wait_for(requests, busy_s + 1))[1:]) == statuses
    await aio.wait_for(hold(bodies, 16, 0), 0.1)


@in_virtual_time
async def test_waiting_for_memory_does_not_count_as_a_slow_upload():
    bodies = BodyReader(64 * MIB, 16 * MIB)
    assert await asyncio.gather(hold(bodies, 16, 19), stream(bodies, 2, pause_s=55)) == [None, 200]
    assert await stream(bodies, 3, pause_s=61) == 408
