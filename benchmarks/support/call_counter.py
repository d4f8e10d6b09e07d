"""Counts the function calls of a node's event loop, which hardly depend on the machine or its load."""

from __future__ import annotations

import cProfile
import os
import pstats
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

TOGGLE_TIMEOUT_S = 30.0


def install(folder: str) -> None:
    """Let SIGUSR2 start and stop a profiler in this process. It acknowledges each signal with a file in `folder`."""
    running: list[cProfile.Profile] = []

    def toggle(*_: object) -> None:
        if running:
            running.pop().dump_stats(Path(folder, f"{os.getpid()}.profile"))
        else:
            running.append(cProfile.Profile())
            running[0].enable()
        Path(folder, f"{os.getpid()}.done").touch()

    signal.signal(signal.SIGUSR2, toggle)


@contextmanager
def profile(pids: Sequence[int], folder: Path) -> Iterator[pstats.Stats]:
    """Profile the processes that have called `install`. The statistics are complete after the block."""
    statistics = pstats.Stats()
    _toggle(pids, folder)
    yield statistics
    _toggle(pids, folder)
    statistics.add(*(str(folder / f"{pid}.profile") for pid in pids))


def _toggle(pids: Sequence[int], folder: Path) -> None:
    deadline = time.monotonic() + TOGGLE_TIMEOUT_S
    for pid in pids:
        os.kill(pid, signal.SIGUSR2)
        done = folder / f"{pid}.done"
        while not done.exists():
            assert time.monotonic() < deadline, f"process {pid} did not respond"
            time.sleep(0.01)
        done.unlink()
