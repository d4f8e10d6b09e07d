"""Decides which thread runs the blocking steps of a call, so that one coroutine serves both clients.

`Client` awaits the coroutine on its event loop and moves blocking work to worker threads. `SyncClient` drives it on the
caller's thread, where thread-local state such as `torch.no_grad()` applies to the user's encoder.
"""

from __future__ import annotations

import asyncio
import inspect
import queue
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any, TypeVar

from ...common.tasks import offload_if_large

_T = TypeVar("_T")

TIME_SLICE_S = 0.002
# Yielding costs more than a hit. Counting calls spares most occasional hits, whose time slice has always ended.
CALLS_PER_CLOCK_CHECK = 8


class TimeSlice:
    """Tells a loop of calls that never suspend, such as hits in shared memory, when to yield to other tasks."""

    __slots__ = ("_calls_left", "_ends_at")

    def __init__(self) -> None:
        self._calls_left = CALLS_PER_CLOCK_CHECK
        self._ends_at = 0.0

    def count_call(self) -> bool:
        """Count a call and return whether it must `await asyncio.sleep(0)`. A coroutine would slow down every hit."""
        self._calls_left -= 1
        if self._calls_left > 0:
            return False
        self._calls_left = CALLS_PER_CLOCK_CHECK
        if (now := time.monotonic()) < self._ends_at:
            return False
        self._ends_at = now + TIME_SLICE_S
        return True


class Executor:
    """Runs the steps of a call that is awaited on an event loop."""

    async def compute(self, nbytes: int, work: Callable[..., _T], *args: Any) -> _T:
        """Run `work`, whose CPU time is proportional to `nbytes`."""
        return await offload_if_large(nbytes, work, *args)

    async def block(self, work: Callable[..., _T], *args: Any) -> _T:
        """Run `work`, which may block. It runs on the thread that is waiting for this call, if there is one."""
        if (caller := _waiting_caller.get()) is not None and (future := caller.submit(work, args)) is not None:
            return await asyncio.wrap_future(future)
        return await asyncio.to_thread(work, *args)

    async def wait(self, awaitable: Awaitable[_T]) -> _T:
        """Await something that needs an event loop."""
        return await awaitable

    async def call_user(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call a user's plain or async function and return its result."""
        result = function(*args) if inspect.iscoroutinefunction(function) else await self.block(function, *args)
        return await self.wait(result) if inspect.isawaitable(result) else result


ON_LOOP = Executor()


class InlineExecutor(Executor):
    """Runs every step on the calling thread without suspending, for use with `run_inline`."""

    def __init__(self, run_on_loop: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        self.run_on_loop = run_on_loop

    async def compute(self, nbytes: int, work: Callable[..., _T], *args: Any) -> _T:
        return work(*args)

    async def block(self, work: Callable[..., _T], *args: Any) -> _T:
        return work(*args)

    async def wait(self, awaitable: Awaitable[_T]) -> _T:
        result: _T = self.run_on_loop(ON_LOOP.wait(awaitable))
        return result


def run_inline(call: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine that never suspends, and return its result."""
    try:
        call.send(None)
    except StopIteration as stop:
        result: _T = stop.value
        return result
    call.close()
    raise AssertionError("an inline call must not await the event loop")


async def wait_for_futures(futures: Iterable[Future[Any]], timeout_s: float) -> None:
    """Wait up to `timeout_s` for the `futures` of other threads, ignoring their outcomes. Pending ones are canceled."""
    wrappers = [asyncio.wrap_future(future) for future in futures]
    try:
        if wrappers:
            await asyncio.wait(wrappers, timeout=timeout_s)
    finally:
        for wrapper in wrappers:  # A running future is unaffected, and may then outlive this loop.
            if not wrapper.cancel() and not wrapper.cancelled():
                wrapper.exception()


class WaitingCaller:
    """A thread that waits for a coroutine on another thread's loop and meanwhile runs its blocking steps.

    Streams need the loop for their shared state, but their encoder still belongs on the caller's thread.
    """

    def __init__(self, call: Coroutine[Any, Any, Any], loop: asyncio.AbstractEventLoop) -> None:
        self._steps: queue.SimpleQueue[tuple[Future[Any], Callable[..., Any], tuple[Any, ...]] | None]
        self._steps = queue.SimpleQueue()  # Not imported by name, because gevent may replace the class later.
        self._lock = threading.Lock()
        self._is_waiting = True
        token = _waiting_caller.set(self)  # The task inherits this thread's context.
        try:
            self._call = asyncio.run_coroutine_threadsafe(call, loop)
        finally:
            _waiting_caller.reset(token)
        self._call.add_done_callback(self._stop_accepting)

    def submit(self, work: Callable[..., _T], args: tuple[Any, ...]) -> Future[_T] | None:
        """Queue a step, or return None if the call has ended, as it may have for a background task."""
        with self._lock:
            if not self._is_waiting:
                return None
            future: Future[_T] = Future()
            self._steps.put((future, work, args))
            return future

    def wait(self) -> Any:
        """Run steps until the call ends, and return its result. Interrupting this thread cancels the call."""
        step = None
        try:
            while (step := self._steps.get()) is not None:
                _run_step(*step)
        except BaseException:
            self._call.cancel()
            for unfinished in (step, *(self._steps.get() for _ in range(self._steps.qsize()))):
                if unfinished is not None:
                    unfinished[0].cancel()
            raise
        try:
            return self._call.result()
        finally:
            del self._call  # Connections opened during the call keep its context, which must not retain the result.

    def _stop_accepting(self, _call: object) -> None:
        with self._lock:
            self._is_waiting = False
            self._steps.put(None)


def _run_step(future: Future[_T], work: Callable[..., _T], args: tuple[Any, ...]) -> None:
    """Complete `future` with the outcome of `work`. It stays cancelable while `work` runs."""
    if future.cancelled():
        return
    try:
        result = work(*args)
    except Exception as error:
        if future.set_running_or_notify_cancel():
            future.set_exception(error)
    else:
        if future.set_running_or_notify_cancel():
            future.set_result(result)


_waiting_caller: ContextVar[WaitingCaller | None] = ContextVar("waiting_caller", default=None)
