"""A parallel map whose worker processes are terminated when the parent is interrupted."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from functools import partial
from multiprocessing import active_children, get_context
from queue import Empty, SimpleQueue
from types import SimpleNamespace
from typing import Any, TypeVar

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")

Progress = Callable[[float, str], None]
"""Receives the completed fraction of some work and a status text."""
POLL_INTERVAL_S = 0.2
_worker = SimpleNamespace(fractions=None)  # Shared memory can reach a worker only through the pool's initializer.


def ignore_progress(fraction: float, status: str) -> None:
    """Discard a progress report."""


def scale_progress(progress: Progress, done: float, total: float, status: str, weight: float = 1.0) -> Progress:
    """Return the callback for a step of size `weight` that starts after `done` of `total` units of work."""
    return lambda fraction, _: progress((done + weight * fraction) / total, status)


def map_unordered(
    function: Callable[[_Item], _Result], items: Sequence[_Item], jobs: int
) -> Iterator[tuple[int, _Result]]:
    """Apply `function` to `items` in up to `jobs` processes, yielding (index, result) in completion order.

    A single job or item runs in the current process. `function` must be picklable.
    """
    return map_with_progress(partial(_call_without_progress, function), items, jobs, ignore_progress)


def map_with_progress(
    function: Callable[[_Item, Progress], _Result], items: Sequence[_Item], jobs: int, progress: Progress
) -> Iterator[tuple[int, _Result]]:
    """Like `map_unordered`, but pass each call a progress callback, and report their mean to `progress`."""
    count = len(items)
    jobs = min(jobs, count)
    if jobs <= 1:
        for index, item in enumerate(items):
            yield index, function(item, scale_progress(progress, index, count, f"{index} of {count} runs done"))
        return
    existing_children = active_children()
    context = get_context("spawn")
    fractions = context.RawArray("d", count)
    with ProcessPoolExecutor(jobs, context, _initialize_worker, (fractions,)) as pool:
        try:
            # Ctrl-C reaches the whole process group. The workers inherit a blocked SIGINT, and the parent terminates
            # them. A signal that arrives during startup is raised as soon as the mask is restored.
            previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
            try:
                futures: dict[Future[_Result], int] = {
                    pool.submit(_call_in_worker, function, item, position): position
                    for position, item in enumerate(items)
                }
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
            completed: SimpleQueue[Future[_Result]] = SimpleQueue()
            for future in futures:
                future.add_done_callback(completed.put)
            while futures:
                progress(sum(fractions) / count, f"{count - len(futures)} of {count} runs done")
                try:
                    future = completed.get(timeout=POLL_INTERVAL_S)
                except Empty:
                    continue
                yield futures.pop(future), future.result()
        except BaseException:
            call_queue = getattr(pool, "_call_queue", None)
            if sys.version_info < (3, 11, 5) and call_queue is not None:
                call_queue._reader.close()  # Otherwise the pool blocks forever writing a large item to its full pipe.  # noqa: SLF001
            # The pool fails the remaining items, and leaving the block waits for its thread. If Python exited first,
            # it could write to a pipe that the thread has just closed, and print a traceback.
            for process in active_children():
                if process not in existing_children:
                    process.terminate()
            raise


def _initialize_worker(fractions: Any) -> None:
    _worker.fractions = fractions


def _call_in_worker(function: Callable[[_Item, Progress], _Result], item: _Item, index: int) -> _Result:
    def report(fraction: float, status: str) -> None:
        _worker.fractions[index] = fraction

    return function(item, report)


def _call_without_progress(function: Callable[[_Item], _Result], item: _Item, progress: Progress) -> _Result:
    return function(item)
