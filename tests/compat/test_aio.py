"""The backports behave like asyncio itself. `make test-pythons` runs these tests against both."""

import asyncio

import pytest
from edgecache.compat import aio
from edgecache.simulations.machines.virtual_time import in_virtual_time


@in_virtual_time
async def test_timeouts_raise_the_built_in_exception():
    with pytest.raises(TimeoutError):
        await aio.wait_for(asyncio.Event().wait(), 1)
    with pytest.raises(TimeoutError):
        async with aio.timeout(1):
            await asyncio.Event().wait()


@in_virtual_time
async def test_rescheduled_timeout_expires_at_the_new_deadline():
    loop = asyncio.get_running_loop()
    deadline = loop.time() + 5

    async def wait():
        async with aio.timeout(1) as timeout:
            timeout.reschedule(deadline)
            await asyncio.sleep(10)

    with pytest.raises(TimeoutError):
        await wait()
    assert loop.time() == pytest.approx(deadline)


@pytest.mark.parametrize(("outer_s", "inner_s", "raised_by"), [(1, 2, "outer"), (2, 1, "inner"), (0, 0, "outer")])
@in_virtual_time
async def test_nested_timeout_is_raised_by_the_outermost_expired_block(outer_s, inner_s, raised_by):
    raised = []
    try:
        async with aio.timeout(outer_s):
            try:
                async with aio.timeout(inner_s):
                    await asyncio.sleep(10)
            except TimeoutError:
                raised.append("inner")
    except TimeoutError:
        raised.append("outer")
    assert raised == [raised_by]


@pytest.mark.parametrize("steps", [1, 2], ids=["just before", "just after"])
async def test_cancellation_that_coincides_with_a_timeout_is_not_lost(steps):
    async def wait():
        await asyncio.sleep(0)
        async with aio.timeout(0):
            await asyncio.Event().wait()

    task = asyncio.create_task(wait())
    for _ in range(1 + steps):
        await asyncio.sleep(0)
    assert task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


@pytest.mark.parametrize("steps", [0, 1, 3])
@pytest.mark.parametrize("outcome", [7, ValueError(), asyncio.CancelledError()], ids=repr)
async def test_shield_serves_the_remaining_caller_and_logs_nothing(caplog, outcome, steps):
    shared = asyncio.get_running_loop().create_future()
    leaving, remaining = aio.shield(shared), aio.shield(shared)
    leaving.cancel()
    for _ in range(steps):
        await asyncio.sleep(0)
    if isinstance(outcome, asyncio.CancelledError):
        shared.cancel()
    elif isinstance(outcome, Exception):
        shared.set_exception(outcome)
    else:
        shared.set_result(outcome)
    (result,) = await asyncio.gather(remaining, return_exceptions=True)
    assert (type(result), caplog.messages) == (type(outcome), [])
