"""Timeouts, `shield` and `Runner` that behave like those of Python 3.11's asyncio on every version.

On Python 3.10, `asyncio.TimeoutError` is unrelated to the built-in `TimeoutError` and is not an `OSError`. Everything
here raises the built-in exception on every version.
"""

from __future__ import annotations

import asyncio
import sys
import weakref
from collections.abc import Awaitable
from typing import Any, TypeVar

__all__ = ["TIMEOUT_ERRORS", "Runner", "Timeout", "shield", "timeout", "timeout_at", "wait_for"]

TIMEOUT_ERRORS = (TimeoutError, asyncio.TimeoutError)
"""The exceptions to catch when a library such as aiohttp enforces the timeout."""

_T = TypeVar("_T")

if sys.version_info >= (3, 11):
    from asyncio import Runner, Timeout, timeout, timeout_at, wait_for
else:
    from backports.asyncio.runner import Runner

    class _CancelCounter:
        """Wraps one task's `cancel` to count requests, as `Task.cancelling` does in later versions.

        Without the count, a cancellation that coincides with a timeout is lost, and a retry loop can never be stopped.
        """

        def __init__(self, task: asyncio.Task[Any]) -> None:
            self.requests = 0
            self._task = weakref.ref(task)

        def __call__(self, msg: object = None) -> bool:
            self.requests += 1
            task = self._task()
            return task is not None and type(task).cancel(task, msg)

    class Timeout:
        """Cancels the enclosed block at a deadline and raises `TimeoutError`."""

        def __init__(self, when: float | None) -> None:
            self._when = when
            self._handle: asyncio.Handle | None = None
            self._is_expired = False

        def when(self) -> float | None:
            return self._when

        def expired(self) -> bool:
            return self._is_expired

        def reschedule(self, when: float | None) -> None:
            self._when = when
            if self._handle is not None:
                self._handle.cancel()
            if when is not None:
                loop = self._task.get_loop()
                self._handle = loop.call_soon(self._expire) if when <= loop.time() else loop.call_at(when, self._expire)

        async def __aenter__(self) -> Timeout:
            task = asyncio.current_task()
            assert task is not None
            if not isinstance(counter := getattr(task, "cancel", None), _CancelCounter):
                task.cancel = counter = _CancelCounter(task)  # type: ignore[method-assign]
            self._task, self._counter, self._earlier_requests = task, counter, counter.requests
            self.reschedule(self._when)
            return self

        async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
            if self._handle is not None:
                self._handle.cancel()
            if self._is_expired:
                self._counter.requests -= 1
                if hasattr(self._task, "uncancel"):  # `Runner` keeps its own count, to recognize Ctrl-C.
                    self._task.uncancel()
                if self._counter.requests <= self._earlier_requests and isinstance(error, asyncio.CancelledError):
                    raise TimeoutError from error

        def _expire(self) -> None:
            self._is_expired = True
            self._task.cancel()

    def timeout_at(when: float | None) -> Timeout:
        return Timeout(when)

    def timeout(delay: float | None) -> Timeout:
        return Timeout(None if delay is None else asyncio.get_running_loop().time() + delay)

    async def wait_for(awaitable: Awaitable[_T], timeout: float | None) -> _T:
        try:
            return await asyncio.wait_for(awaitable, timeout)
        except asyncio.TimeoutError as error:
            raise TimeoutError from error


if sys.version_info < (3, 13):
    from asyncio import shield
else:

    def shield(awaitable: Awaitable[_T]) -> asyncio.Future[_T]:
        """Protect `awaitable` from the caller's cancellation.

        Once a caller has left, newer versions of `asyncio.shield` log any exception, even if another caller handles it.
        """
        inner = asyncio.ensure_future(awaitable)
        if inner.done():
            return inner
        outer: asyncio.Future[_T] = inner.get_loop().create_future()

        def forward(_: object) -> None:
            if inner.cancelled():
                outer.cancel()
                return
            error = inner.exception()
            if outer.cancelled():
                return
            if error is None:
                outer.set_result(inner.result())
            else:
                outer.set_exception(error)

        inner.add_done_callback(forward)
        outer.add_done_callback(lambda _: inner.remove_done_callback(forward))
        return outer
