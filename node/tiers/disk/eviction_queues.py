"""S3-FIFO over row numbers, in 9 bytes per entry. `eviction/s3_fifo.py` describes the algorithm.

Plain S3-FIFO thrashes on repeated passes over more data than fits. The part that did not fit returns as ghosts, enters
the main queue and evicts the part that the next pass needs first, whose return evicts the next part. While the
workload is cyclic, a ghost therefore displaces only an overdue entry, which has been idle for longer than a pass takes.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest

from ...eviction.ghosts import GhostTable
from ...eviction.reuse_clock import TICKS, ReuseClock
from ...eviction.s3_fifo import FREQUENCY_MAX, GHOST_SHARE, PROMOTION_HITS, ROWS_PER_GHOST, SMALL_SHARE
from .columns import Rows, reserve_column

QUEUE_ROW_BYTES = 9
GHOST_ROW_BYTES = 13
# Beyond this size, the ghost table has only one row per entry, and therefore forgets some ghosts early.
SPARSE_GHOST_ROWS_MAX = 2**20
STEPS_MAX = 32  # If every entry has been accessed, one eviction reinserts them all.

_SMALL, _MAIN = range(2)
_QUEUE_SHIFT, _TICK_SHIFT = 2, 3


class EvictionQueues:
    """The small and main queues as circular doubly linked lists. Their sentinels follow the last row."""

    def __init__(
        self, capacity_bytes: int, rows_max: int, size_at: Callable[[int], int], key_at: Callable[[int], bytes]
    ) -> None:
        """Create empty queues. The size and key of a row must not change while it is queued."""
        self._size_at, self._key_at = size_at, key_at
        self._small_max = SMALL_SHARE * capacity_bytes
        self._main_max = capacity_bytes - self._small_max
        self._ghosts_max = GHOST_SHARE * capacity_bytes
        self._sentinels = rows_max + 1, rows_max + 2
        self._newer, self._older = reserve_column("I", rows_max + 3), reserve_column("I", rows_max + 3)
        self._flags = reserve_column("B", rows_max + 1)  # `tick of the last access << 3 | queue << 2 | access count`
        for sentinel in self._sentinels:
            self._newer[sentinel] = self._older[sentinel] = sentinel
        self._sizes = [0, 0]
        self._length = 0
        # New entries enter the main queue until it is full. A bulk delete starts that phase again.
        self._is_filling = True
        self._refill_below = capacity_bytes - 2 * self._small_max
        self._ghost_clock = 0
        self._ghost_since = array("Q")  # `ghost clock * TICKS + tick of the last access`
        self._reuse = ReuseClock(capacity_bytes)
        self._ghosts = GhostTable(self._ghost_since)

    @property
    def ghost_bytes(self) -> int:
        return GHOST_ROW_BYTES * len(self._ghosts)

    def load(self, rows: Rows, sizes: NDArray[np.uint32], accessed: Rows) -> None:
        """Admit `rows` of the given `sizes` to empty queues in order, and record a hit for each item of `accessed`."""
        split = int(np.searchsorted(np.cumsum(sizes, dtype=np.float64), self._small_max)) + 1
        flags = np.asarray(self._flags)
        for queue, part in ((_SMALL, slice(split)), (_MAIN, slice(split, None))):
            ring = np.append(rows[part], np.uint32(self._sentinels[queue]))
            np.asarray(self._newer)[ring] = np.roll(ring, -1)
            np.asarray(self._older)[ring] = np.roll(ring, 1)
            flags[rows[part]] = queue << _QUEUE_SHIFT
            self._sizes[queue] = int(sizes[part].sum(dtype=np.uint64))
        hit_rows, hits = np.unique(accessed, return_counts=True)
        flags[hit_rows] |= np.minimum(hits, FREQUENCY_MAX).astype(np.uint8)
        self._length = len(rows)
        self._reuse.restart()

    def hit(self, row: int) -> None:
        flags, size = self._flags[row], self._size_at(row)
        if self._queue_of(row) == _MAIN:  # The small queue absorbs the bursts that follow a write.
            self._reuse.record_hit(flags >> _TICK_SHIFT, size)
        self._reuse.advance(size)
        hits = min((flags & FREQUENCY_MAX) + 1, FREQUENCY_MAX)
        self._flags[row] = self._reuse.tick << _TICK_SHIFT | self._queue_of(row) << _QUEUE_SHIFT | hits

    def admit(self, row: int) -> None:
        """Add `row` to the small queue, or to the main queue if its key was evicted recently and there is room."""
        size = self._size_at(row)
        if self._sizes[_MAIN] < self._refill_below:
            self._is_filling = True
        elif self._sizes[_MAIN] + size > self._main_max:
            self._is_filling = False
        # A batch evicts for all its entries before it admits any, so a store that has evicted may still be filling.
        small_min = self._small_max / 2 if self._ghosts.sets else self._small_max
        enters_main = self._is_filling and self._sizes[_SMALL] >= small_min
        if self._ghosts.sets and (ghost := self._ghosts.find(xxh3_64_intdigest(self._key_at(row)))) >= 0:
            self._ghosts.remove(ghost)
            since, tick = divmod(self._ghost_since[ghost], TICKS)
            self._reuse.record_reuse(tick, size)
            if not enters_main and self._ghost_clock - since <= self._ghosts_max:
                is_same_cycle = self._reuse.is_cyclic and not self._reuse.has_moved_on(tick)
                enters_main = not is_same_cycle or self._find_room_in_main(size)
        self._reuse.advance(size)
        self._push(_MAIN if enters_main else _SMALL, row, 0, self._reuse.tick)

    def _find_room_in_main(self, size: int) -> bool:
        """Advance the main queue to its next victim, and return whether a ghost of `size` may displace that entry."""
        if not self._sizes[_MAIN] or self._sizes[_MAIN] + size <= self._main_max:
            return True
        for _ in range(STEPS_MAX):
            row = self._newer[self._sentinels[_MAIN]]
            hits, tick = self._flags[row] & FREQUENCY_MAX, self._flags[row] >> _TICK_SHIFT
            if not hits and self._reuse.is_overdue(tick):
                return True
            self.remove(row)
            self._push(_MAIN, row, max(hits - 1, 0), tick)
            if not hits:
                break
        return False

    def remove(self, row: int) -> None:
        """Remove `row` without leaving a ghost."""
        older, newer = self._older[row], self._newer[row]
        self._newer[older], self._older[newer] = newer, older
        self._sizes[self._queue_of(row)] -= self._size_at(row)
        self._length -= 1

    def try_evict(self, reprieve: Callable[[bytes], bool] = lambda key: False) -> int:
        """Remove and return the next victim, or return 0 after `STEPS_MAX` reinsertions. There must be an entry."""
        sparse_rows = min(ROWS_PER_GHOST * GHOST_SHARE * self._length, SPARSE_GHOST_ROWS_MAX)
        self._ghosts.reserve(max(sparse_rows, self._length))
        for _ in range(STEPS_MAX):
            queue = _SMALL if self._sizes[_SMALL] and self._sizes[_MAIN] <= self._main_max else _MAIN
            row = self._newer[self._sentinels[queue]]
            hits, tick = self._flags[row] & FREQUENCY_MAX, self._flags[row] >> _TICK_SHIFT
            self.remove(row)
            if hits < (PROMOTION_HITS if queue == _SMALL else 1) and not reprieve(key := self._key_at(row)):
                if queue == _SMALL:
                    self._ghost_since[self._ghosts.put(xxh3_64_intdigest(key))] = self._ghost_clock * TICKS + tick
                    self._ghost_clock += self._size_at(row)
                return row
            self._push(_MAIN, row, max(hits - 1, 0) if queue == _MAIN else 0, tick)
        return 0

    def check(self, rows: list[int]) -> None:
        """Assert that the queues hold exactly the sorted `rows`."""
        queued = []
        for queue, sentinel in enumerate(self._sentinels):
            row, size = sentinel, 0
            while (row := self._newer[row]) != sentinel:
                assert self._queue_of(row) == queue
                assert self._newer[self._older[row]] == row
                queued.append(row)
                size += self._size_at(row)
            assert size == self._sizes[queue]
        assert sorted(queued) == rows
        assert self._length == len(rows)

    def _queue_of(self, row: int) -> int:
        return self._flags[row] >> _QUEUE_SHIFT & 1

    def _push(self, queue: int, row: int, hits: int, tick: int) -> None:
        sentinel = self._sentinels[queue]
        newest = self._older[sentinel]
        self._older[row], self._newer[row] = newest, sentinel
        self._newer[newest] = self._older[sentinel] = row
        self._flags[row] = tick << _TICK_SHIFT | queue << _QUEUE_SHIFT | hits
        self._sizes[queue] += self._size_at(row)
        self._length += 1
