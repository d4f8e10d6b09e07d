"""The disk's eviction policy: LRU over row numbers, with a guard for loops.

LRU keeps a camera's latest frames and a new album however often the older entries were read, which no policy that
counts hits can promise. It fails only on repeated passes over more data than fits, where each miss evicts the entry
that is needed next. The misses of such a loop are therefore inserted at the old end, where they replace each other
(the LRU insertion policy of Qureshi et al., "Adaptive Insertion Policies for High Performance Caching", ISCA 2007).

A victim that is still needed, which is a label whose features exist, moves to a second list. Each eviction checks a
few entries there, so a label follows its features soon instead of taking another turn through the disk.

Spare copies leave before their turn (`spare_copies.py`).

Time is counted in ticks, one for each write or hit. A record's sequence number is the tick of its write.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from .columns import Rows, reserve_column
from .entry_table import EntryTable
from .loop_detector import LoopDetector
from .records import HEADER_BYTES

ORDER_ROW_BYTES = 16
STEPS_MAX = 32  # Reprieves per call, so that a long run of labels does not block the event loop.
RECHECKS = 2  # Per eviction.
REPRIEVED_SHARE_MAX = 0.8  # A disk that is full of needed labels must still take new entries.

_SENTINEL = 0
_REPRIEVED = 0  # Takes the place of a tick.


class EvictionOrder:
    """The rows of `entries` in two circular doubly linked lists."""

    def __init__(self, entries: EntryTable, capacity_bytes: int, loops: LoopDetector) -> None:
        self.last_used = reserve_column("Q", entries.rows_max + 1)
        """The tick by which each row is ordered."""
        self._entries = entries
        self._loops = loops
        self._newer = reserve_column("I", entries.rows_max + 2)
        self._older = reserve_column("I", entries.rows_max + 2)
        self._reprieved = sentinel = entries.rows_max + 1
        self._newer[sentinel] = self._older[sentinel] = sentinel
        self._reprieved_bytes = 0
        self._row_bytes = capacity_bytes // max(1, entries.rows_max)

    def load(self, rows: Rows) -> None:
        """Link `rows` in the order of `last_used`, which the caller has filled in. The lists must be empty."""
        last_used = np.asarray(self.last_used)[: self._entries.end]
        last_used[last_used == _REPRIEVED] = 1  # They are the first victims, and so are checked again.
        rows = rows[np.argsort(last_used[rows], kind="stable")]
        ring = np.append(rows, np.uint32(_SENTINEL))
        np.asarray(self._newer)[ring] = np.roll(ring, -1)
        np.asarray(self._older)[ring] = np.roll(ring, 1)

    def admit(self, row: int) -> None:
        """Add the row of a new key. In a loop, it displaces only an entry that the loop no longer reads."""
        tick, oldest = self._entries.sequences[row], self._newer[_SENTINEL]
        timeout = self._loops.record_miss(self._entries.key_at(row), self._size_of(row), tick)
        if timeout and oldest and tick - self.last_used[oldest] < timeout:
            self._link(row, _SENTINEL, max(self.last_used[oldest] - 1, 1))
        else:
            self._link(row, self._older[_SENTINEL], tick)

    def admit_spare(self, row: int) -> None:
        """Add the row of a spare copy. It was no miss of the cluster, so it says nothing about loops."""
        self._link(row, self._older[_SENTINEL], self._entries.sequences[row])

    def record_hit(self, row: int, tick: int) -> None:
        """Count a read, except the first that closely follows a miss of a loop, as when a new image is labeled."""
        written = self._entries.sequences[row]
        follows_miss = self.last_used[row] < written and tick - written <= len(self._entries)
        if not follows_miss or self._loops.record_hit(self._entries.key_at(row)):
            self.touch(row, tick)

    def touch(self, row: int, tick: int) -> None:
        """Make `row` the most recently used."""
        self.remove(row)
        self._link(row, self._older[_SENTINEL], tick)

    def remove(self, row: int) -> None:
        older, newer = self._older[row], self._newer[row]
        self._newer[older], self._older[newer] = newer, older
        if self.last_used[row] == _REPRIEVED:
            self._reprieved_bytes -= self._size_of(row)

    def evict(self, row: int) -> None:
        """Remove `row`, and remember its key in case a loop returns to it."""
        self.remove(row)
        last_used = max(self.last_used[row], self._entries.sequences[row])
        self._loops.record_eviction(self._entries.key_at(row), self._size_of(row), last_used)

    def try_evict(self, is_needed: Callable[[bytes], bool], used_bytes: int) -> int:
        """Remove and return the next victim, or return 0 after `STEPS_MAX` reprieves. There must be an entry."""
        # On a full file system, the store evicts long before it reaches its capacity.
        reprieved_bytes_max = REPRIEVED_SHARE_MAX * max(used_bytes, len(self._entries) * self._row_bytes)
        for step in range(STEPS_MAX):
            is_crowded = self._reprieved_bytes > reprieved_bytes_max or not self._newer[_SENTINEL]
            is_recheck = is_crowded or (step < RECHECKS and self._reprieved_bytes > 0)
            row = self._newer[self._reprieved if is_recheck else _SENTINEL]
            if is_crowded or not is_needed(self._entries.key_at(row)):
                self.evict(row)
                return row
            self.remove(row)
            self._link(row, self._older[self._reprieved], _REPRIEVED)
        return 0

    def check(self, rows: list[int]) -> None:
        """Assert that the lists hold exactly the sorted `rows`."""
        linked = []
        for sentinel in _SENTINEL, self._reprieved:
            row = sentinel
            while (row := self._newer[row]) != sentinel:
                assert self._newer[self._older[row]] == row
                assert (self.last_used[row] == _REPRIEVED) == (sentinel == self._reprieved)
                linked.append(row)
        assert sorted(linked) == rows
        assert self._reprieved_bytes == sum(self._size_of(row) for row in rows if self.last_used[row] == _REPRIEVED)

    def _size_of(self, row: int) -> int:
        """Return the part of the capacity that `row` uses. Small entries run out of rows before they fill the disk."""
        return max(HEADER_BYTES + self._entries.data_bytes[row], self._row_bytes)

    def _link(self, row: int, older: int, tick: int) -> None:
        newer = self._newer[older]
        self._older[row], self._newer[row] = older, newer
        self._newer[older] = self._older[newer] = row
        self.last_used[row] = tick
        if tick == _REPRIEVED:
            self._reprieved_bytes += self._size_of(row)
