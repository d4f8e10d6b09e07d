"""Tests for background tasks, staggered attempts and offloading."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from edgecache.common.tasks import (
    INLINE_BYTES_MAX,
    REPORT_INTERVAL_S,
    Job,
    TaskSet,
    lasting_failures,
    offload_if_large,
    race_staggered,
    spawn,
    start_call,
)
from edgecache.simulations.machines.virtual_time import in_virtual_time, run


async def fail():
    raise RuntimeError("a bug")


def collect_reports():
    reports = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(str(context["exception"])))
    return reports


@pytest.mark.parametrize("is_permanent", [False, True])
@in_virtual_time
async def test_failed_task_is_reported_but_lasts_only_if_it_is_permanent(is_permanent):
    reports = collect_reports()
    tasks = [spawn(work, is_permanent=is_permanent) for work in (fail(), asyncio.sleep(0), asyncio.sleep(9))]
    tasks[-1].cancel()
    await asyncio.wait(tasks)
    assert reports == ["a bug"]
    assert list(lasting_failures().values()) == ["fail stopped: RuntimeError('a bug')"] * is_permanent


@in_virtual_time
async def test_failed_call_is_left_to_its_caller():
    reports = collect_reports()
    with pytest.raises(RuntimeError, match="a bug"):
        await start_call(fail())
    assert reports == []


@in_virtual_time
async def test_failure_of_a_job_lasts_from_its_repetition_until_a_success():
    collect_reports()
    job = Job("Expiry")
    await job.run(fail)
    assert not lasting_failures()
    await job.run(fail)
    assert list(lasting_failures().values()) == ["Expiry keeps failing: RuntimeError('a bug')"]
    await job.run(partial(asyncio.sleep, 0))
    assert not lasting_failures()


@pytest.mark.parametrize("fails_every", [1, 2])
@in_virtual_time
async def test_failing_loop_neither_spins_nor_floods_the_log(fails_every):
    reports = collect_reports()
    job = Job("Expiry", retry_s=REPORT_INTERVAL_S / 100)
    for number in range(150 * fails_every):
        async with job:
            if number % fails_every == 0:
                await fail()
    assert asyncio.get_running_loop().time() == 1.5 * REPORT_INTERVAL_S
    assert len(reports) == 2


@pytest.mark.parametrize("work", [fail, lambda: Job("Expiry").run(fail)])
def test_background_failure_ends_a_simulation(work):
    async def simulate():
        spawn(work())
        await asyncio.Event().wait()

    with pytest.raises(RuntimeError, match="a bug"):
        run(simulate())


@in_virtual_time
async def test_a_task_is_held_until_it_is_done() -> None:
    tasks: TaskSet[int] = TaskSet()

    async def later() -> int:
        await asyncio.sleep(1)
        return 7

    task = tasks.start(later())
    assert list(tasks) == [task]
    assert await task == 7
    assert len(tasks) == 0


@in_virtual_time
async def test_tasks_are_canceled_in_start_order() -> None:
    tasks: TaskSet[None] = TaskSet()
    cancelled: list[int] = []

    async def until_cancelled(number: int) -> None:
        try:
            await asyncio.sleep(60)
        finally:
            cancelled.append(number)

    for number in range(50):
        tasks.start(until_cancelled(number))
    await asyncio.sleep(1)
    await tasks.close()
    assert cancelled == list(range(50))
    assert len(tasks) == 0


@in_virtual_time
async def test_a_failing_task_does_not_stop_the_others_from_ending() -> None:
    tasks: TaskSet[None] = TaskSet()

    async def fail() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            raise OSError("the disk is gone")

    reports = collect_reports()
    tasks.start(fail())
    other = tasks.start(asyncio.sleep(60))
    await asyncio.sleep(1)
    await tasks.close()
    assert other.cancelled()
    assert reports == ["the disk is gone"]


@in_virtual_time
async def test_first_success_cancels_the_other_attempts() -> None:
    loop = asyncio.get_running_loop()
    started: list[tuple[float, str]] = []

    async def attempt(name: str, duration_s: float, error: Exception | None = None) -> str:
        started.append((loop.time(), name))
        await asyncio.sleep(duration_s)
        if error is not None:
            raise error
        return name

    hangs, fails, works = (
        partial(attempt, "hangs", 99),
        partial(attempt, "fails", 0.25, OSError()),
        partial(attempt, "works", 0.5),
    )
    assert await race_staggered([hangs, fails, works, hangs], gap_s=1.0) == "works"
    assert started == [(0, "hangs"), (1.0, "fails"), (1.25, "works")]
    with pytest.raises(KeyError):
        await race_staggered([partial(attempt, "late", 9, KeyError()), fails], gap_s=1.0)
    assert loop.time() == 1.75 + 9


async def test_large_work_runs_on_a_thread() -> None:
    loop_thread = threading.get_ident()
    assert await offload_if_large(INLINE_BYTES_MAX, threading.get_ident) == loop_thread
    assert await offload_if_large(INLINE_BYTES_MAX + 1, threading.get_ident) != loop_thread


async def test_work_runs_inline_after_executor_shutdown() -> None:
    executor = ThreadPoolExecutor()
    executor.shutdown()
    asyncio.get_running_loop().set_default_executor(executor)
    assert await offload_if_large(INLINE_BYTES_MAX + 1, threading.get_ident) == threading.get_ident()
