"""Brings what a thread makes to the event loop: everything in turn, or only the latest."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Generic, TypeVar

_T = TypeVar("_T")

# Enough for the thread to make the next one while this one is worked on.
_AHEAD = 2


class Handover(Generic[_T]):
    """Runs an iterator on a thread of its own, which does not keep the process alive: a camera may hang for ever.

    `get` and `close` belong to the event loop, `is_closed` to either.
    """

    def __init__(self, items: Callable[[Handover[_T]], Iterator[_T]]) -> None:
        """`items` is called on the thread, and says by `latest_only` whether it waits until they are taken."""
        self.latest_only = False
        self.dropped = 0
        self._items: deque[_T] = deque()
        self._error: BaseException | None = None
        self._is_done = False
        self._closing = threading.Event()
        self._room = threading.Semaphore(_AHEAD)
        self._wake = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        threading.Thread(target=self._run, args=(items,), name="edgecache watch", daemon=True).start()

    @property
    def is_closed(self) -> bool:
        """Whether nobody wants further items."""
        return self._closing.is_set()

    def wait(self, seconds: float) -> bool:
        """Pause the thread; False once nobody wants further items."""
        return not self._closing.wait(seconds)

    async def get(self) -> _T | None:
        """The next item; None behind the last. Raises what the iterator did."""
        while not self._items or self.is_closed:
            if self._error is not None:
                raise self._error
            if self._is_done or self.is_closed:
                return None
            self._wake.clear()
            await self._wake.wait()
        item = self._items.popleft()
        self._room.release()
        return item

    def latest(self) -> _T | None:
        """A newer item that would otherwise be dropped."""
        return self._items.popleft() if self.latest_only and self._items else None

    def close(self) -> None:
        """End the thread, as soon as it comes out of what it waits for; then `get` has no more."""
        self.abandon()
        self._wake.set()

    def abandon(self) -> None:
        """As `close`, when nobody waits; on any thread."""
        self._closing.set()
        self._room.release()

    def _run(self, items: Callable[[Handover[_T]], Iterator[_T]]) -> None:
        with suppress(RuntimeError):  # the event loop is closed
            try:
                for item in items(self):
                    if not self.latest_only:
                        self._room.acquire()
                    if self.is_closed:
                        return
                    self._loop.call_soon_threadsafe(self._arrived, item)
                self._loop.call_soon_threadsafe(self._ended, None)
            except BaseException as error:
                self._loop.call_soon_threadsafe(self._ended, error)

    def _arrived(self, item: _T) -> None:
        if self.latest_only:
            self.dropped += len(self._items)
            self._items.clear()
        self._items.append(item)
        self._wake.set()

    def _ended(self, error: BaseException | None) -> None:
        self._error, self._is_done = error, True
        self._wake.set()
