"""Routes the progress of model downloads to whoever is waiting for them, however deep in a loader they start."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar

from ...common.progress import ProgressBar
from ..presets import ProgressCallback

REPORT_INTERVAL_S = 0.1

_listener: ContextVar[ProgressCallback | None] = ContextVar("download_listener", default=None)
_wait_listener: ContextVar[Callable[[str], None] | None] = ContextVar("wait_listener", default=None)


@contextmanager
def report_downloads(on_progress: ProgressCallback, on_wait: Callable[[str], None] | None = None) -> Iterator[None]:
    """Call `on_progress` for the downloads in this block that have no callback of their own.

    While the Hub makes a request wait, `on_wait` receives the reason and the time left every second, and then "".
    """
    token, wait_token = _listener.set(on_progress), _wait_listener.set(on_wait)
    try:
        yield
    finally:
        _listener.reset(token)
        _wait_listener.reset(wait_token)


def report_wait(status: str) -> None:
    if (on_wait := _wait_listener.get()) is not None:
        on_wait(status)


@contextmanager
def show_progress(name: str) -> Iterator[ProgressCallback]:
    """Show the downloads in this block on standard error, and yield the callback that does so."""
    bar: ProgressBar | None = None  # Created on demand, because the files are usually there already.

    def update(done_bytes: int, total_bytes: int) -> None:
        nonlocal bar
        bar = bar or stack.enter_context(ProgressBar(f"Downloading {name}", log_interval_s=5.0))
        bar.update(done_bytes / max(total_bytes, 1), f"{done_bytes / 1e6:.0f} of {total_bytes / 1e6:.0f} MB")
        if done_bytes == total_bytes:
            hide()

    def hide(_status: str = "") -> None:
        """Erase the bar until the next progress. Otherwise, the warning about a wait would run into it."""
        nonlocal bar
        if bar is not None:
            bar.close()
            bar = None

    with ExitStack() as stack, report_downloads(update, on_wait=hide):
        yield update


class ProgressReporter:
    """Reports one download, at most every `REPORT_INTERVAL_S` until it is complete."""

    def __init__(self, total_bytes: int, on_progress: ProgressCallback | None = None) -> None:
        self._total_bytes = total_bytes
        self._on_progress = on_progress or _listener.get()
        self._next_at = -math.inf

    def report(self, done_bytes: int) -> None:
        now = time.monotonic()
        if self._on_progress is not None and (now >= self._next_at or done_bytes == self._total_bytes):
            self._next_at = now + REPORT_INTERVAL_S
            self._on_progress(min(done_bytes, self._total_bytes), self._total_bytes)
