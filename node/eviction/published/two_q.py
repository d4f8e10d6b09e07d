"""2Q, which holds new entries in a probationary queue."""

from __future__ import annotations

from typing import Generic

from ..policy import NO_HINTS, EvictionHints, Key
from .sized_queue import SizedQueue

# The shares for new entries and ghosts recommended in section 3.2 of the paper.
IN_SHARE = 0.25
OUT_SHARE = 0.5


class TwoQ(Generic[Key]):
    """Admits entries to the main LRU queue only if they return after leaving a FIFO. Operations take O(1) time.

    2Q approximates LRU-2 at the cost of LRU. Hits in the FIFO are ignored, as in LRU-2's correlated-reference period.
    An entry evicted from the FIFO leaves a ghost in `_out`, and an access to that ghost promotes it. A scan therefore
    affects only the FIFO.

    See T. Johnson, D. Shasha, "2Q: a low overhead high performance buffer management replacement algorithm", VLDB 1994,
    the full version in section 3.2. A1in, A1out and Am are `_in`, `_out` and `_main`.
    """

    def __init__(self, capacity: int) -> None:
        self._in: SizedQueue[Key] = SizedQueue()
        self._out: SizedQueue[Key] = SizedQueue()
        self._main: SizedQueue[Key] = SizedQueue()
        self.resize(capacity)

    def __len__(self) -> int:
        return len(self._in) + len(self._main)

    def __contains__(self, key: object) -> bool:
        return key in self._main or key in self._in

    def hit(self, key: Key) -> None:
        """Mark `key` as most recently used if it is in the main queue. Hits in the FIFO are ignored."""
        if key in self._main:
            self._main.move_to_end(key)

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key` to the FIFO, or to the main queue if it has a ghost."""
        if key in self._out:
            self._out.remove(key)
            self._main.push(key, size)
        else:
            self._in.push(key, size)

    def evict(self) -> Key:
        """Evict and return the oldest key in the FIFO if that exceeds its share, or else the main queue's LRU key."""
        if self._main and self._in.size <= self._in_max:
            return self._main.pop()[0]
        key, size = self._in.pop()
        self._out.push(key, size)
        self._out.trim(self._out_max)
        return key

    def remove(self, key: Key) -> None:
        """Remove `key` without leaving a ghost."""
        (self._main if key in self._main else self._in).remove(key)

    def resize(self, capacity: int) -> None:
        """Recompute the queue limits, which subsequent evictions enforce."""
        self._in_max = IN_SHARE * capacity
        self._out_max = OUT_SHARE * capacity
        self._out.trim(self._out_max)

    def check(self) -> None:
        """Assert that the queues are disjoint and the ghosts are within their limit."""
        assert len({*self._in, *self._main, *self._out}) == len(self._in) + len(self._main) + len(self._out)
        assert self._out.size <= self._out_max
        for queue in (self._in, self._main, self._out):
            queue.check()
