"""Passes the items of a blocking iterator to the event loop."""

from __future__ import annotations

import asyncio
import contextvars
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Generic, TypeVar

_T = TypeVar("_T")

# Enough for the producer to prepare the next item while the consumer processes the current one.
_READ_AHEAD = 2


class ThreadedIterator(Generic[_T]):
    """Runs a blocking iterator on a daemon thread, so that a hung camera cannot keep the process alive.

    Call `get` and `close` from the event loop. `is_closed` may be read from either thread.
    """

    def __init__(self, items: Callable[[ThreadedIterator[_T]], Iterator[_T]]) -> None:
        """Start a thread that iterates over `items(self)`.

        The producer waits for the consumer unless it sets `latest_only`, in which case a new item replaces one that
        has gone unconsumed for `hold_s`.
        """
        self.latest_only = False
        self.hold_s = 0.0
        self.dropped = 0
        self._queued_at = 0.0
        self._items: deque[_T] = deque()
        self._error: BaseException | None = None
        self._is_done = False
        self._closing = threading.Event()
        self._consumed = threading.Condition()
        self._wake = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        context = contextvars.copy_context()  # Lets a log handler tell which task the thread works for.
        threading.Thread(target=context.run, args=(self._run, items), name="edgecache watch", daemon=True).start()

    @property
    def is_closed(self) -> bool:
        """Whether the consumer has stopped reading."""
        return self._closing.is_set()

    def wait(self, seconds: float) -> bool:
        """Sleep on the producer thread for `seconds`. Return False early if the iterator is closed, otherwise True."""
        return not self._closing.wait(seconds)

    async def get(self) -> _T | None:
        """Return the next item, or None at the end. Exceptions from the producer are re-raised."""
        while self.is_closed or (item := self._pop()) is None:
            if self._error is not None:
                raise self._error
            if self._is_done or self.is_closed:
                return None
            self._wake.clear()
            await self._wake.wait()
        return item

    def pop_latest(self) -> _T | None:
        """Remove and return the waiting item in `latest_only` mode, without blocking. Otherwise return None."""
        return self._pop() if self.latest_only else None

    def close(self) -> None:
        """Make `get` return None, and stop the producer as soon as its current blocking call returns."""
        self.abandon()
        self._wake.set()

    def abandon(self) -> None:
        """Stop the producer without waking a pending `get`. Unlike `close`, this is safe on any thread."""
        self._closing.set()
        with self._consumed:
            self._consumed.notify()

    def _pop(self) -> _T | None:
        with self._consumed:
            self._consumed.notify()
            return self._items.popleft() if self._items else None

    def _run(self, items: Callable[[ThreadedIterator[_T]], Iterator[_T]]) -> None:
        """Iterate on the producer thread, forwarding each item and the final outcome to the event loop."""
        with suppress(RuntimeError):  # The event loop is closed.
            try:
                for item in items(self):
                    self._put(item)
                    if self.is_closed:
                        return
                    self._loop.call_soon_threadsafe(self._wake.set)
                self._loop.call_soon_threadsafe(self._on_finished, None)
            except BaseException as error:
                self._loop.call_soon_threadsafe(self._on_finished, error)

    def _put(self, item: _T) -> None:
        """Queue `item` once there is room, or in `latest_only` mode once the previous item has had its time."""
        with self._consumed:
            if self.latest_only:
                remaining_s = self._queued_at + self.hold_s - time.monotonic()
                self._consumed.wait_for(lambda: self.is_closed or not self._items, remaining_s)
                self.dropped += len(self._items)
                self._items.clear()
            else:
                self._consumed.wait_for(lambda: self.is_closed or len(self._items) < _READ_AHEAD)
            self._items.append(item)
            self._queued_at = time.monotonic()

    def _on_finished(self, error: BaseException | None) -> None:
        """Record that the producer has finished or failed, and wake the consumer."""
        self._error, self._is_done = error, True
        self._wake.set()
