"""Passes the items of a blocking iterator to the event loop."""

from __future__ import annotations

import asyncio
import threading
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

        The producer waits for the consumer unless it sets `latest_only`, in which case unconsumed items are dropped.
        """
        self.latest_only = False
        self.dropped = 0
        self._items: deque[_T] = deque()
        self._error: BaseException | None = None
        self._is_done = False
        self._closing = threading.Event()
        self._free_slots = threading.Semaphore(_READ_AHEAD)
        self._wake = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        threading.Thread(target=self._run, args=(items,), name="edgecache watch", daemon=True).start()

    @property
    def is_closed(self) -> bool:
        """Whether the consumer has stopped reading."""
        return self._closing.is_set()

    def wait(self, seconds: float) -> bool:
        """Sleep on the producer thread for `seconds`. Return False early if the iterator is closed, otherwise True."""
        return not self._closing.wait(seconds)

    async def get(self) -> _T | None:
        """Return the next item, or None at the end. Exceptions from the producer are re-raised."""
        while not self._items or self.is_closed:
            if self._error is not None:
                raise self._error
            if self._is_done or self.is_closed:
                return None
            self._wake.clear()
            await self._wake.wait()
        item = self._items.popleft()
        self._free_slots.release()
        return item

    def pop_latest(self) -> _T | None:
        """Remove and return the waiting item in `latest_only` mode, without blocking. Otherwise return None."""
        return self._items.popleft() if self.latest_only and self._items else None

    def close(self) -> None:
        """Make `get` return None, and stop the producer as soon as its current blocking call returns."""
        self.abandon()
        self._wake.set()

    def abandon(self) -> None:
        """Stop the producer without waking a pending `get`. Unlike `close`, this is safe on any thread."""
        self._closing.set()
        self._free_slots.release()

    def _run(self, items: Callable[[ThreadedIterator[_T]], Iterator[_T]]) -> None:
        """Iterate on the producer thread, forwarding each item and the final outcome to the event loop."""
        with suppress(RuntimeError):  # The event loop is closed.
            try:
                for item in items(self):
                    if not self.latest_only:
                        self._free_slots.acquire()
                    if self.is_closed:
                        return
                    self._loop.call_soon_threadsafe(self._on_item, item)
                self._loop.call_soon_threadsafe(self._on_finished, None)
            except BaseException as error:
                self._loop.call_soon_threadsafe(self._on_finished, error)

    def _on_item(self, item: _T) -> None:
        """Queue `item` and wake the consumer. In `latest_only` mode, drop any older item."""
        if self.latest_only:
            self.dropped += len(self._items)
            self._items.clear()
        self._items.append(item)
        self._wake.set()

    def _on_finished(self, error: BaseException | None) -> None:
        """Record that the producer has finished or failed, and wake the consumer."""
        self._error, self._is_done = error, True
        self._wake.set()
