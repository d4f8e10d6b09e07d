"""First-in, first-out (FIFO) eviction."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic

from ..policy import NO_HINTS, EvictionHints, Key


class FIFO(Generic[Key]):
    """Evicts in insertion order, as a baseline for policies that track accesses. Operations take O(1) time."""

    def __init__(self) -> None:
        self._queue: OrderedDict[Key, None] = OrderedDict()  # A plain dict would scan deleted items at its front.

    def __len__(self) -> int:
        return len(self._queue)

    def __contains__(self, key: object) -> bool:
        return key in self._queue

    def hit(self, key: Key) -> None:
        """Do nothing, because accesses do not affect the order."""

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Append `key` to the queue."""
        self._queue[key] = None

    def evict(self) -> Key:
        """Evict and return the oldest key."""
        return self._queue.popitem(last=False)[0]

    def remove(self, key: Key) -> None:
        del self._queue[key]

    def resize(self, capacity: int) -> None:
        """Do nothing: the order does not depend on the capacity."""

    def check(self) -> None:
        """Do nothing: there is only one structure."""
