"""Appends to the write log without blocking the event loop.

Even a write to the page cache can wait for the file system's journal, which takes seconds on a busy SD card.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from ..tiers.disk.frame_file import Frame, FrameFile

Callback = Callable[[], None]


class Worker(Protocol):
    """Runs blocking calls for an event loop."""

    def submit(self, work: Callback, on_done: Callback) -> None:
        """Call `work`, which must not raise, and then call `on_done` on the event loop."""

    def close(self) -> None:
        """Stop once the submitted work is done."""


class ThreadWorker:
    """Runs calls on one thread, which starts with the first call.

    Every put waits for an append, so this class avoids the overhead of an executor's futures and locks.
    """

    def __init__(self) -> None:
        self._jobs: SimpleQueue[tuple[Callback, Callback] | None] = SimpleQueue()
        self._loop: asyncio.AbstractEventLoop | None = None

    def submit(self, work: Callback, on_done: Callback) -> None:
        if self._loop is None:
            loop = asyncio.get_running_loop()
            threading.Thread(target=self._run, args=(loop,), name="log-append", daemon=True).start()
            self._loop = loop
        # A thread that woke before the end of the current callback would only wait for the GIL.
        self._loop.call_soon(self._jobs.put, (work, on_done))

    def close(self) -> None:
        if self._loop is not None:
            self._loop.call_soon(self._jobs.put, None)

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        for work, on_done in iter(self._jobs.get, None):
            work()
            with suppress(RuntimeError):  # The loop has closed.
                loop.call_soon_threadsafe(on_done)


class InlineWorker:
    """Runs each call on the event loop, which suits in-memory directories. `delay_s` imitates a disk's latency."""

    def __init__(self, delay_s: float = 0.0) -> None:
        self.delay_s = delay_s

    def submit(self, work: Callback, on_done: Callback) -> None:
        def run() -> None:
            work()
            on_done()

        if self.delay_s:
            asyncio.get_running_loop().call_later(self.delay_s, run)
        else:
            run()

    def close(self) -> None:
        """Do nothing: there is no thread."""


class LogAppender:
    """Writes frames in order, and combines those that queue up into one write for each file.

    The queue needs no limit of its own, because each frame reserves its space in a file of fixed size.
    """

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._queue: deque[tuple[FrameFile, Frame]] = deque()
        self._queued = 0
        self._finished = 0  # Only the worker changes this.
        self._is_running = False
        self._waiters: dict[asyncio.Future[None], int] = {}

    @property
    def is_idle(self) -> bool:
        """Whether every frame has been written, or has set the `error` of its file."""
        return self._finished == self._queued

    def append(self, file: FrameFile, body: bytes) -> None:
        """Queue a frame. Raises `OSError` with EFBIG if it does not fit."""
        frame = file.reserve(body)
        self._queued += 1
        self._queue.append((file, frame))
        if not self._is_running:
            self._start()

    async def wait(self) -> None:
        """Wait for the frames that have been queued so far, but not for later ones."""
        if self.is_idle:
            return
        waiter = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = self._queued
        try:
            await waiter
        finally:
            del self._waiters[waiter]

    def close(self) -> None:
        self._worker.close()

    def _start(self) -> None:
        self._is_running = True
        self._worker.submit(self._write_queued, self._on_written)

    def _write_queued(self) -> None:
        """Write what is in the queue, with one call for each file. This runs on the worker."""
        count = len(self._queue)
        by_file: dict[FrameFile, list[Frame]] = {}
        for _ in range(count):
            file, frame = self._queue.popleft()
            by_file.setdefault(file, []).append(frame)
        for file, frames in by_file.items():
            # The file keeps the exception in its `error` attribute, which `WriteLog` checks.
            with suppress(OSError):
                file.write(frames)
        self._finished += count

    def _on_written(self) -> None:
        self._is_running = False
        for waiter, count in self._waiters.items():
            if count <= self._finished and not waiter.done():
                waiter.set_result(None)
        if self._queue:
            self._start()
