"""S3-FIFO, which filters new entries through a small queue before admitting them to the main queue."""

from __future__ import annotations

from array import array
from collections import OrderedDict
from typing import Generic

from .frequency_sketch import key_digest
from .ghosts import GhostTable
from .policy import NO_HINTS, EvictionHints, Key

# These are the parameters from section 4 of the paper.
SMALL_SHARE = 0.1
GHOST_SHARE = 0.9
PROMOTION_HITS = 2
FREQUENCY_MAX = 3


# A full set in the ghost table drops ghosts early. With this many rows per ghost, 0.4% are lost.
ROWS_PER_GHOST = 4

_FREQUENCY_BITS = 2


class S3FIFO(Generic[Key]):
    """Evicts using small, main and ghost FIFO queues. Operations take amortized O(1) time.

    Most entries are "one-hit wonders" (a median of 72% in the paper, at a tenth of the working set), so new entries get
    only a tenth of the capacity. An entry with fewer than two hits by the end of the small queue is evicted and leaves
    a ghost. A returning ghost enters the main queue. There, a hit increments a counter, up to three, and each
    reinsertion decrements it.

    See J. Yang, Y. Zhang, Z. Qiu, Y. Yue, K. V. Rashmi, "FIFO queues are all you need for cache eviction", SOSP 2023,
    algorithm 1. As in the authors' libCacheSim, new entries overflow into the main queue until the first eviction, and
    promotion resets the counter. Keeping the counter costs up to 0.6 points of hit ratio.
    """

    def __init__(self, capacity: int) -> None:
        self._small: OrderedDict[Key, int] = OrderedDict()  # Values are `size << 2 | access count`.
        self._main: OrderedDict[Key, int] = OrderedDict()
        self._small_size = 0
        self._main_size = 0
        self._peak_entries = 0
        # The cumulative size of all ghosts. A ghost is valid while it and all newer ones fit within the ghost share.
        self._ghost_clock = 0
        self._ghost_since = array("Q")
        self._ghosts = GhostTable(self._ghost_since)  # This stays empty until the first eviction.
        self.resize(capacity)

    def __len__(self) -> int:
        return len(self._small) + len(self._main)

    def __contains__(self, key: object) -> bool:
        return key in self._main or key in self._small

    def hit(self, key: Key) -> None:
        """Increment the key's access count, up to three."""
        queue = self._main if key in self._main else self._small
        value = queue[key]
        if value & FREQUENCY_MAX < FREQUENCY_MAX:
            queue[key] = value + 1

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key` to the small queue, or to the main queue if it was evicted recently."""
        ghosts = self._ghosts
        if not ghosts.sets:
            enters_main = self._small_size >= self._small_max
        elif (row := ghosts.find(key_digest(key))) >= 0:
            ghosts.remove(row)
            enters_main = self._ghost_clock - self._ghost_since[row] <= self._ghosts_max
        else:
            enters_main = False
        if enters_main:
            self._main[key] = size << _FREQUENCY_BITS
            self._main_size += size
        else:
            self._small[key] = size << _FREQUENCY_BITS
            self._small_size += size

    def evict(self) -> Key:
        """Evict and return a key from the small queue, or from the main queue if that exceeds its share."""
        small, main = self._small, self._main
        resident = len(small) + len(main)
        if resident > self._peak_entries:
            self._peak_entries = resident
            self._ghosts.reserve(ROWS_PER_GHOST * GHOST_SHARE * resident)
        while True:
            if small and (self._main_size <= self._main_max or not main):
                key, value = small.popitem(False)
                size = value >> _FREQUENCY_BITS
                self._small_size -= size
                if value & FREQUENCY_MAX < PROMOTION_HITS:
                    self._ghost_since[self._ghosts.put(key_digest(key))] = self._ghost_clock
                    self._ghost_clock += size
                    return key
                main[key] = size << _FREQUENCY_BITS  # Promotion resets the access count.
                self._main_size += size
            else:
                key, value = main.popitem(False)
                if not value & FREQUENCY_MAX:
                    self._main_size -= value >> _FREQUENCY_BITS
                    return key
                main[key] = value - 1

    def remove(self, key: Key) -> None:
        """Remove `key` without leaving a ghost."""
        if key in self._main:
            self._main_size -= self._main.pop(key) >> _FREQUENCY_BITS
        else:
            self._small_size -= self._small.pop(key) >> _FREQUENCY_BITS

    def resize(self, capacity: int) -> None:
        """Recompute the queue limits, which subsequent evictions enforce."""
        self._small_max = SMALL_SHARE * capacity
        self._main_max = capacity - self._small_max
        self._ghosts_max = GHOST_SHARE * capacity

    def check(self) -> None:
        """Assert that the queues are disjoint, their sizes are correct and the ghost table is consistent."""
        assert not self._small.keys() & self._main.keys()
        assert self._small_size == sum(value >> _FREQUENCY_BITS for value in self._small.values())
        assert self._main_size == sum(value >> _FREQUENCY_BITS for value in self._main.values())
        self._ghosts.check()
