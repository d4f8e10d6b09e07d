"""Decides which of the disk's entries outlast their turn in LRU, and how much room they get. This module does no I/O.

LRU lets a stream of one-off images flush a popular catalog. A victim that has been reused therefore moves to the
*reserve*, and stays there until its next hit. A full reserve evicts like the main queue of S3-FIFO: each further reuse
buys a row another turn.

A fixed reserve would be wasted on entries whose popularity is over. This one starts empty, so a disk is plain LRU until
it misses an entry that had been reused. From then on, each hit that LRU would have missed enlarges the reserve, and
each miss that LRU would have hit shrinks it by as much. Every eviction shrinks it a little, so that a camera regains
the whole disk once nobody reads the rest.

Two tables each remember about one disk of evicted keys: the reused ones, and the others. A restart keeps only the
first. An entry that is read only within its first period of reuse, and returns after more than about two disks of new
entries, therefore never counts as popular.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from ...eviction.key_flags import KeyFlags
from .columns import RowTable, reserve_column

if TYPE_CHECKING:
    from .loop_detector import Ghost

PLAIN_POLICY = "lru"  # The value of `--eviction` that switches the reserve off.
SHARE_MAX = 0.5  # The rest always holds the most recent entries.
REUSES_MAX = 4
# Reads count once per period, and not in the first, so that labeling or a follow-up question makes no entry popular.
# A period has one tick for this many entries.
ENTRIES_PER_PERIOD_TICK = 4

# What each event adds to the reserve, as a multiple of the entry's size.
_BEAT_LRU = 32
_LOST_TO_LRU = -32
_REUSED_MISS = 4
_LOOP_MISS = -1
# One in 8,000 new keys is mistaken for a ghost, so a return earns room only within this many misses of another.
RETURN_GAP_MAX = 256
# A reserve that stops growing is gone within this many disks of evictions. At a fixed rate, a single night's job
# would take all that a small catalog can earn.
FADING_DISKS = 8

RESERVED = 128
"""The bit of `Reserve.marks` for a row in the reserve. The lower bits count its reuses."""
_REUSES_MASK = RESERVED - 1


class Reserve:
    """Counts the reuses of `entries`, and learns the reserve's share. `EvictionOrder` keeps its rows in a list."""

    def __init__(self, entries: RowTable, capacity_bytes: int, *, is_enabled: bool) -> None:
        self.marks = reserve_column("B", entries.rows_max + 1)
        self.share = 0.0
        """The reserve's part of the room that indexed files and labels leave."""
        self.earned_share = 0.0
        """The highest share since it was last zero."""
        self.is_enabled = is_enabled
        self._misses_since_return = RETURN_GAP_MAX
        self._entries = entries
        self._capacity_bytes = max(1, capacity_bytes)
        # Each remembers as many evicted keys as the disk holds. One-off images cannot flush the first.
        self.reused_ghosts = KeyFlags(0)
        self._unread_ghosts = KeyFlags(0)

    @property
    def nbytes(self) -> int:
        """The memory in use, which is 5 bytes per row, or up to 7 after the disk has shrunk."""
        return self._entries.end + self.reused_ghosts.nbytes + self._unread_ghosts.nbytes

    def restore(self, share: float, earned_share: float, reused_ghosts: KeyFlags) -> None:
        self.share = min(max(0.0, share), SHARE_MAX)
        self.earned_share = min(max(self.share, earned_share), SHARE_MAX)
        self._reset_ghosts(reused_ghosts)

    def _reset_ghosts(self, reused_ghosts: KeyFlags) -> None:
        self.reused_ghosts = reused_ghosts
        self._unread_ghosts = KeyFlags(reused_ghosts.slots)

    # Reuses

    def record_hit(self, row: int, last_used: int, tick: int) -> None:
        """Count a hit as a reuse if it falls in a later period of the entry's life than its last use."""
        written = self._entries.sequences[row]
        period = self._entries.length // ENTRIES_PER_PERIOD_TICK + 1
        periods = (tick - written) // period
        is_reuse = periods > 0 and periods > (last_used - written) // period
        if is_reuse and self.is_enabled and self.marks[row] & _REUSES_MASK < REUSES_MAX:
            self.marks[row] += 1

    def replay_hits(self, last_used: NDArray[np.uint64], ticks: NDArray[np.uint64]) -> None:
        """Count the hits that a crash kept out of the saved order. They moved each row from `last_used` to `ticks`."""
        for row in np.flatnonzero(ticks > last_used).tolist():
            self.marks[row] &= _REUSES_MASK
            self.record_hit(row, int(last_used[row]), int(ticks[row]))

    def record_miss(self, row: int, key: bytes) -> bool:
        """Count the return of an evicted key as a reuse, and return whether it had been reused before that."""
        self._misses_since_return += 1
        if self.reused_ghosts.take(key):
            self.marks[row] = 2
            return True
        if self._unread_ghosts.take(key):
            self.marks[row] = 1
        return False

    def record_eviction(self, key: bytes, weight_bytes: int, *, was_reused: bool) -> None:
        if not self.is_enabled:
            return
        entries = self._entries.length
        if not entries / 2 <= self.reused_ghosts.slots <= 4 * entries:  # The sizes of the entries have changed.
            self._reset_ghosts(KeyFlags(entries))
        ghosts = self.reused_ghosts if was_reused else self._unread_ghosts
        ghosts.add(key)
        if self.share:
            self._adjust(-self.earned_share / FADING_DISKS, weight_bytes)

    def try_spend_reuse(self, row: int) -> bool:
        """Return whether the reserve's oldest `row` gets another turn. Its first reuse has paid for its entry."""
        if self.marks[row] & _REUSES_MASK <= 1:
            return False
        self.marks[row] -= 1
        return True

    # The comparison with LRU. `oldest_use` is the last use of the oldest entry outside the reserve, and `taken` is
    # the part of their common room that the reserve fills.

    def judge_hit(self, last_used: int, weight_bytes: int, tick: int, oldest_use: int, taken: float) -> None:
        """Enlarge the reserve if LRU would have evicted the reserved entry that has just been hit."""
        if last_used <= _estimate_lru_end(tick, oldest_use, taken):
            self._adjust(_BEAT_LRU, weight_bytes)

    def judge_miss(self, ghost: Ghost, tick: int, oldest_use: int, taken: float) -> None:
        """Shrink the reserve if LRU would still hold the entry that has just been missed."""
        if _estimate_lru_end(tick, oldest_use, taken) < ghost.last_used < oldest_use:
            self._adjust(_LOST_TO_LRU, ghost.weight_bytes)

    def record_return(self, weight_bytes: int) -> None:
        """Enlarge the reserve, because an entry that had been reused was missed outside a loop."""
        if self._misses_since_return <= RETURN_GAP_MAX:
            self._adjust(_REUSED_MISS, weight_bytes)
        self._misses_since_return = 0

    def record_loop_miss(self, weight_bytes: int) -> None:
        """Shrink the reserve, because a loop turns any room into hits."""
        self._adjust(_LOOP_MISS, weight_bytes)

    def _adjust(self, step: float, weight_bytes: int) -> None:
        self.share = min(max(0.0, self.share + step * weight_bytes / self._capacity_bytes), SHARE_MAX)
        self.earned_share = max(self.earned_share, self.share) if self.share else 0.0


def _estimate_lru_end(tick: int, oldest_use: int, taken: float) -> float:
    """Return the last use of the oldest entry that plain LRU would hold, if it had the reserve's room too."""
    return tick - (tick - oldest_use) / (1 - min(taken, SHARE_MAX))
