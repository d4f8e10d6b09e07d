"""Runs background tasks that an object owns and ends, and moves heavy work off the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import partial
from typing import Any, Generic, ParamSpec, TypeVar

# Hashing, quantising or decoding this many bytes takes about a millisecond, and a thread switch 0.1.
INLINE_BYTES_MAX = 1024 * 1024

_P = ParamSpec("_P")
_T = TypeVar("_T")


class Tasks(Generic[_T]):
    """Holds tasks until they are done, in the order in which they began.

    That order counts: a plain set would cancel tasks by their addresses in memory, and no seed would reproduce a run in
    virtual time.
    """

    __slots__ = ("_tasks",)

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[_T], None] = {}

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[asyncio.Task[_T]]:
        return iter(tuple(self._tasks))

    def start(self, work: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Run `work`, and hold its task until it is done."""
        task = asyncio.ensure_future(work)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[_T]) -> None:
        self._tasks.pop(task, None)

    def cancel(self) -> None:
        """Cancel all tasks, the oldest first."""
        for task in self:
            task.cancel()

    async def close(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        self.cancel()
        await asyncio.gather(*self, return_exceptions=True)


async def first_of(attempts: Sequence[Callable[[], Coroutine[Any, Any, _T]]], gap_s: float) -> _T:
    """The result of the first attempt that succeeds; if none does, the error of the first.

    Each begins `gap_s` after the last one, or as soon as one fails. When one succeeds, the others are cancelled.
    """
    waiting = list(attempts)
    begun: list[asyncio.Task[_T]] = []
    try:
        while True:
            if waiting:
                begun.append(asyncio.ensure_future(waiting.pop(0)()))
                begun[-1].add_done_callback(_look_at)
            running = [task for task in begun if not task.done()]
            if running:
                await asyncio.wait(running, timeout=gap_s if waiting else None, return_when=asyncio.FIRST_COMPLETED)
            for task in begun:
                if task.done() and not task.cancelled() and task.exception() is None:
                    return task.result()
            if not waiting and all(task.done() for task in begun):
                return begun[0].result()
    finally:
        for task in begun:
            task.cancel()


def _look_at(task: asyncio.Task[Any]) -> None:
    """Mark an error as seen: asyncio logs others."""
    if not task.cancelled():
        task.exception()


async def aside(nbytes: int, work: Callable[_P, _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
    """The result of `work` on `nbytes` bytes: computed here if that is quick, else on a thread."""
    if nbytes <= INLINE_BYTES_MAX:
        return work(*args, **kwargs)
    try:
        result = asyncio.get_running_loop().run_in_executor(None, partial(work, *args, **kwargs))
    except RuntimeError:  # the program is ending, and its executor accepts no more work
        return work(*args, **kwargs)
    return await result
