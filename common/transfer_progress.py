"""Lets a timeout see the transfers that run below it, so that it limits silence instead of the total time.

Transfers report to the `TransferProgress` in their context, which tasks inherit. The layers between a request and its
sockets therefore pass nothing along. A tiled encoder reports its progress in the same way.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, TypeVar

from .tasks import start_call

_T = TypeVar("_T")

_current: ContextVar[TransferProgress | None] = ContextVar("transfer_progress", default=None)


class TransferProgress:
    """When the transfers of one piece of work last moved bytes, in event loop time."""

    __slots__ = ("_recorded_at", "_sources")

    def __init__(self) -> None:
        self._recorded_at = -math.inf
        self._sources: list[Callable[[], float]] = []

    def last_at(self) -> float:
        return max([self._recorded_at, *(source() for source in self._sources)])

    def record(self, moved_at: float) -> None:
        self._recorded_at = max(self._recorded_at, moved_at)

    @contextmanager
    def collect(self) -> Iterator[None]:
        """Receive the reports of the enclosed block, and of the tasks that it starts."""
        outer = _current.get()
        _current.set(self)
        try:
            yield
        finally:
            _current.set(outer)

    @contextmanager
    def follow(self, last_at: Callable[[], float]) -> Iterator[None]:
        """Count the progress that `last_at` returns while the enclosed block runs."""
        self._sources.append(last_at)
        try:
            yield
        finally:
            self._sources.remove(last_at)
            self.record(last_at())

    async def wait(self, task: asyncio.Future[Any], silence_s: float, timeout_s: float = math.inf) -> bool:
        """Return True once `task` is done, or False after `timeout_s` or once nothing has moved for `silence_s`."""
        now = asyncio.get_running_loop().time
        silent_since = now()
        deadline = silent_since + timeout_s
        with follow_progress(self.last_at):
            while True:
                until = min(silent_since + silence_s, deadline)
                await asyncio.wait([task], timeout=until - now())
                if task.done() or until == deadline or self.last_at() <= silent_since:
                    return task.done()
                silent_since = self.last_at()


async def limit_silence(work: Awaitable[_T], silence_s: float) -> _T:
    """Return the result of `work`, or cancel it and raise `TimeoutError` once nothing has moved for `silence_s`."""
    progress = TransferProgress()
    with progress.collect():
        task = start_call(work)
    try:
        if not await progress.wait(task, silence_s):
            raise TimeoutError
        return task.result()
    finally:
        task.cancel()


def report_progress() -> None:
    """Tell the current work that bytes have just moved."""
    if (progress := _current.get()) is not None:
        progress.record(asyncio.get_running_loop().time())


def follow_progress(last_at: Callable[[], float]) -> AbstractContextManager[None]:
    """Call `TransferProgress.follow` for the current work, if there is any."""
    progress = _current.get()
    return nullcontext() if progress is None else progress.follow(last_at)
