"""A parallel map whose worker processes are terminated when the parent is interrupted."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, as_completed
from multiprocessing import active_children, get_context
from typing import TypeVar

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


def map_unordered(
    function: Callable[[_Item], _Result], items: Sequence[_Item], jobs: int
) -> Iterator[tuple[int, _Result]]:
    """Apply `function` to `items` in up to `jobs` processes, yielding (index, result) in completion order.

    A single job or item runs in the current process. `function` must be picklable.
    """
    jobs = min(jobs, len(items))
    if jobs <= 1:
        for index, item in enumerate(items):
            yield index, function(item)
        return
    existing_children = active_children()
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        try:
            # Ctrl-C reaches the whole process group. The workers inherit a blocked SIGINT, and the parent terminates
            # them. A signal that arrives during startup is raised as soon as the mask is restored.
            previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
            try:
                futures: dict[Future[_Result], int] = {
                    pool.submit(function, item): position for position, item in enumerate(items)
                }
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
            for future in as_completed(futures):
                yield futures[future], future.result()
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            for process in active_children():
                if process not in existing_children:
                    process.terminate()
            raise
