"""Tests for background tasks, staggered attempts and offloading."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from edgecache.common.tasks import INLINE_BYTES_MAX, TaskSet, offload_if_large, race_staggered
from edgecache.simulations.machines.virtual_time import in_virtual_time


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

    tasks.start(fail())
    other = tasks.start(asyncio.sleep(60))
    await asyncio.sleep(1)
    await tasks.close()
    assert other.cancelled()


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
