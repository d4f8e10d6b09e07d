"""A deterministic asyncio event loop that advances a virtual clock instead of sleeping."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import heapq
import itertools
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

from ...compat import TypeVarTuple, Unpack, aio

# Timers are grouped into slots of 1/64 s, and only the current slot is sorted.
_SLOTS_PER_S = 64
_LATEST_S = 1e9  # All later timers share one slot.
_CANCELLED_MIN = 1000  # Fewer canceled timers than this are not worth purging.
_WHEN, _CALLBACK, _ARGS, _LOOP = 0, 2, 3, 5  # Indices into a handle.

_T = TypeVar("_T")
_P = ParamSpec("_P")
_Ts = TypeVarTuple("_Ts")


class DeadlockError(RuntimeError):
    """Every task is blocked and no timer is pending."""


class _Handle(list[Any]):
    """A scheduled callback: [time, sequence number, callback, arguments, context, loop (timers only)].

    As a list, it serves as its own heap entry and sorts by time and then by sequence number.
    """

    __slots__ = ()

    def cancel(self) -> None:
        """Cancel the callback, and purge the loop's canceled timers if too many have accumulated."""
        if self[_CALLBACK] is not None:
            self[_CALLBACK] = self[_ARGS] = None
            if (loop := self[_LOOP]) is not None:
                loop.cancelled += 1
                if loop.cancelled > loop.cancelled_max:
                    loop.drop_cancelled()

    def cancelled(self) -> bool:
        """Return whether the callback has been canceled."""
        return self[_CALLBACK] is None

    def when(self) -> float:
        """Return the virtual time for which the callback is scheduled."""
        return float(self[_WHEN])


class VirtualTimeLoop(asyncio.BaseEventLoop):
    """An event loop whose clock starts at 0 and jumps to the next timer whenever every task is blocked.

    Sockets and subprocesses are not supported. Timers with the same deadline fire in creation order. Callbacks without
    a context run in the loop's context, and tasks have their own.

    The standard loop would take half of a simulation's time, because it polls sockets in every iteration, compares
    timers in Python and copies a context for each callback. This class therefore replaces the loop iteration and the
    creation of handles, tasks and futures, in addition to the hooks of `BaseEventLoop`.

    Timers are stored in a calendar queue. One heap for hundreds of nodes would not fit in the CPU caches, so the heap
    contains only the few dozen timers of the current 1/64 s. Later timers wait in unsorted slots.
    """

    def __init__(self) -> None:
        super().__init__()
        self._now = 0.0
        self._heap: list[list[Any]] = []  # All timers due before `_heap_until`.
        self._heap_until = 0.0
        self._timers_by_slot: dict[int, list[list[Any]]] = {}  # The remaining timers.
        self._slots: list[int] = []  # A heap of slot numbers.
        self._soon: deque[_Handle] = deque()
        self._sequence = itertools.count()
        self.cancelled = 0
        """The number of timers canceled since the last purge. Most of them are still queued."""
        self.cancelled_max = _CANCELLED_MIN
        """The number of canceled timers above which they are purged."""
        if not self.get_debug():
            self.get_debug = bool  # type: ignore[method-assign]  # A fast False; every new future calls it.

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._now

    def call_at(
        self,
        when: float,
        callback: Callable[[Unpack[_Ts]], object],
        *args: Unpack[_Ts],
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """Call `callback` at the time `when`, or now if that has passed."""
        timer = _Handle((when, next(self._sequence), callback, args, context, self))
        if when < self._heap_until:
            heapq.heappush(self._heap, timer)
        else:
            self._add_to_slot(when, timer)
        return timer  # type: ignore[return-value]

    def call_later(
        self,
        delay: float,
        callback: Callable[[Unpack[_Ts]], object],
        *args: Unpack[_Ts],
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """Call `callback` after `delay` seconds."""
        when = self._now + delay  # `call_at` is inlined, because this is a hot path.
        timer = _Handle((when, next(self._sequence), callback, args, context, self))
        if when < self._heap_until:
            heapq.heappush(self._heap, timer)
        else:
            self._add_to_slot(when, timer)
        return timer  # type: ignore[return-value]

    def post_at(self, when: float, callback: Callable[[Unpack[_Ts]], object], *args: Unpack[_Ts]) -> None:
        """Schedule a callback that cannot be canceled, such as an arrival, at a third of the cost of `call_at`."""
        timer = [when, next(self._sequence), callback, args, None, None]
        if when < self._heap_until:
            heapq.heappush(self._heap, timer)
        else:
            self._add_to_slot(when, timer)

    def _add_to_slot(self, when: float, timer: list[Any]) -> None:
        """Add a timer to the unsorted future slot that covers `when`."""
        slot = int((when if when < _LATEST_S else _LATEST_S) * _SLOTS_PER_S)
        timers = self._timers_by_slot.get(slot)
        if timers is None:
            self._timers_by_slot[slot] = [timer]
            heapq.heappush(self._slots, slot)
        else:
            timers.append(timer)

    def _load_next_slot(self) -> None:
        """Move the timers of the earliest slot into the heap. At least one slot must exist."""
        slot = heapq.heappop(self._slots)
        self._heap += [timer for timer in self._timers_by_slot.pop(slot) if timer[_CALLBACK] is not None]
        heapq.heapify(self._heap)
        self._heap_until = (slot + 1) / _SLOTS_PER_S

    def call_soon(
        self,
        callback: Callable[[Unpack[_Ts]], object],
        *args: Unpack[_Ts],
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        """Schedule `callback` to run after the callbacks that are already queued."""
        handle = _Handle((0.0, 0, callback, args, context, None))
        self._soon.append(handle)
        return handle  # type: ignore[return-value]

    def call_soon_threadsafe(
        self,
        callback: Callable[[Unpack[_Ts]], object],
        *args: Unpack[_Ts],
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        """Delegate to `call_soon`. There are no threads, but signal handlers may call this method."""
        return self.call_soon(callback, *args, context=context)

    def create_task(self, coro: Coroutine[Any, Any, _T], **kwargs: Any) -> asyncio.Task[_T]:  # type: ignore[override]
        return asyncio.Task(coro, loop=self, **kwargs)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def run_in_executor(
        self, executor: object, func: Callable[[Unpack[_Ts]], _T], *args: Unpack[_Ts]
    ) -> asyncio.Future[_T]:
        """Run `func` inline, taking no virtual time, and return a completed future."""
        future: asyncio.Future[_T] = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    def drop_cancelled(self) -> None:
        """Purge canceled timers from the heap and from all slots."""
        remaining = 0
        for timers in (self._heap, *self._timers_by_slot.values()):
            timers[:] = [timer for timer in timers if timer[_CALLBACK] is not None]
            remaining += len(timers)
        heapq.heapify(self._heap)
        self.cancelled, self.cancelled_max = 0, max(_CANCELLED_MIN, remaining)

    def _run_once(self) -> None:
        """Run callbacks until the loop is stopped. Raises `DeadlockError` if nothing is left to run."""
        heap, soon, pop = self._heap, self._soon, heapq.heappop
        while not self._stopping:  # type: ignore[attr-defined]
            if soon:
                _, _, callback, args, context, _ = soon.popleft()
            elif heap:
                when, _, callback, args, context, _ = pop(heap)
                if callback is not None and when > self._now:
                    self._now = when
            elif self._slots:
                self._load_next_slot()
                continue
            else:
                raise DeadlockError("deadlock: every task is blocked and no timer is pending")
            if callback is None:
                continue
            try:
                if context is None:
                    callback(*args)
                else:
                    context.run(callback, *args)
            except (SystemExit, KeyboardInterrupt):
                raise
            except BaseException as error:
                self.call_exception_handler({"message": f"Exception in callback {callback!r}", "exception": error})

    def _process_events(self, event_list: object) -> None:
        """Do nothing: there are no sockets."""

    def _write_to_self(self) -> None:
        """Do nothing: the loop never sleeps."""


def running_loop() -> VirtualTimeLoop:
    """Return the running event loop, which must be a `VirtualTimeLoop`."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop)
    return loop


def hour_of_the_day() -> int:
    """Return the simulated hour from 0 to 23, where loop time 0 is midnight."""
    return int(asyncio.get_running_loop().time() // 3600) % 24


def run(main: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine on a new `VirtualTimeLoop` and return its result, like `asyncio.run`.

    The first exception of a background task or a callback ends the run, and is raised here.
    """
    with aio.Runner(loop_factory=VirtualTimeLoop) as runner:
        result: _T = runner.run(_run_until_failure(main))
    return result


async def _run_until_failure(main: Coroutine[Any, Any, _T]) -> _T:
    task = asyncio.current_task()
    assert task is not None
    errors: list[BaseException] = []

    def fail(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        loop.default_exception_handler(context)
        # Reports about a future come from the garbage collector, whose timing no seed determines.
        if not errors and "exception" in context and "future" not in context:
            errors.append(context["exception"])
            task.cancel()

    task.get_loop().set_exception_handler(fail)
    try:
        return await main
    finally:
        if errors:
            raise errors[0] from errors[0].__cause__


def in_virtual_time(test: Callable[_P, Coroutine[Any, Any, None]]) -> Callable[_P, None]:
    """Decorate an async test so that it runs on virtual time."""

    @functools.wraps(test)
    def wrapper(*args: _P.args, **kwargs: _P.kwargs) -> None:
        run(test(*args, **kwargs))

    return wrapper
