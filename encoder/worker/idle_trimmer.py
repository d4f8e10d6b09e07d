"""Returns the memory of decoded images to the system once the worker has nothing to do."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from ...common.malloc_tuning import M_ARENA_MAX, M_MMAP_THRESHOLD, M_TRIM_THRESHOLD, mallopt, release_free_memory

# Released pages must be faulted in again, so a folder, or a camera with a frame every second, should keep them.
IDLE_S = 3.0


class IdleTrimmer:
    """Trims the heap once after each burst of requests. Create it before any other thread."""

    def __init__(self) -> None:
        # A trim skips the free top of each thread's own arena, which left 47 MiB with four lanes of JPEGs.
        mallopt(M_ARENA_MAX, 1)
        # One arena would shrink between JPEGs, for 3% more CPU time. glibc's adaptive thresholds end at these values.
        if mallopt(M_MMAP_THRESHOLD, 32 << 20):
            mallopt(M_TRIM_THRESHOLD, 64 << 20)
        self._running = 0
        self._has_worked = False
        self._finished = threading.Condition()
        threading.Thread(target=self._run, name="trims-heap", daemon=True).start()

    @contextmanager
    def working(self) -> Iterator[None]:
        with self._finished:
            self._running += 1
        try:
            yield
        finally:
            with self._finished:
                self._running -= 1
                self._has_worked = True
                self._finished.notify()

    def _run(self) -> None:
        with self._finished:
            while True:
                self._finished.wait_for(lambda: self._has_worked)
                self._has_worked = False
                self._finished.wait(IDLE_S)
                if not self._has_worked and not self._running:
                    release_free_memory()
