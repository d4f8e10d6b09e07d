"""Returns the memory of decoded images to the system once the worker has nothing to do."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from ...common.malloc_tuning import release_free_memory, reuse_large_blocks

# Released pages must be faulted in again, so a folder, or a camera with a frame every second, should keep them.
IDLE_S = 3.0


class IdleTrimmer:
    """Trims the heap once after each burst of requests. Create it before any other thread."""

    def __init__(self) -> None:
        reuse_large_blocks()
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
