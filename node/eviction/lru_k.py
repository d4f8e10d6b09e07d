"""LRU-K, which evicts the entry whose K-th most recent access is oldest."""

from __future__ import annotations

import heapq
from array import array
from collections import deque
from typing import Generic

import numpy as np
import numpy.typing as npt

from .frequency_sketch import key_digest, key_digests
from .ghosts import GhostTable
from .policy import NO_HINTS, EvictionHints, Key
from .slots import SLOT_BITS, SLOT_MASK, TIME_MAX, SlotMap, rebase_timestamps

# The correlated-reference period in turnovers. Accesses to an entry within it count as one. The mean hit ratio on four
# traces at three sizes is 0.4183 for 0.25, 0.4191 for 0.5 and 0.4102 for 1.
CORRELATED_SHARE = 0.5

# Ghosts per resident entry. On the same traces, 2 gives 0.4206 and 4 gives 0.4191. With an adaptive K, they give 0.4337
# and 0.4350.
HISTORY_PER_ENTRY = 4

# The fraction of the entries selected by each ranking, and the minimum number.
RANKED_SHARE, RANKED_MIN = 1 / 16, 64

# How often to scan for entries whose period has ended, and the minimum number of accesses between scans.
SCANS_PER_PERIOD, SCAN_INTERVAL_MIN = 32, 16

CHUNK_SIZE = 1024  # The number of victims unpacked at a time.
PENDING_GHOSTS_MAX = 4096  # The limit on evicted entries waiting to become ghosts.
VECTORIZE_MIN = 32  # Smaller batches are faster in plain Python than in numpy.
_UNKNOWN = 0xFFFF  # Marks a gap that has not yet been looked up in the ghost table.

ALL_RANKED = TIME_MAX + 1


class LRUK(Generic[Key]):
    """LRU-K with a correlated-reference period and retained history. Operations take amortized O(1) time.

    The time of the K-th most recent access reflects both frequency and recency, whereas a single access may just be a
    scan. LRU-K evicts the entry with the largest backward K-distance. *Cold* entries, which have fewer than K accesses,
    have an infinite distance and are evicted first, in LRU order.

    Many implementations omit two parts of the paper and perform no better than LRU as a result:

    - The *correlated-reference period*. A burst of accesses, such as encoding, displaying and sending a frame, counts
      as one. An entry is not eligible for eviction until the period after its last access ends. Otherwise, new entries
      would be evicted before they could get a second access.
    - The *retained history*. An evicted entry regains its history when it returns. Otherwise, entries that return less
      than once per turnover would always look new.

    See E. J. O'Neil, P. E. O'Neil, G. Weikum, "The LRU-K page replacement algorithm for database disk buffering",
    SIGMOD 1993, section 2.1 and figure 2.1. The paper measures the period in seconds. Here it is a fraction of a
    turnover, so it scales with the store, and the history is bounded by count instead of age.

    The columns hold each entry's last access, the start of that burst and the preceding 16-bit gaps. An access reorders
    nothing. Instead, a periodic numpy scan finds newly eligible entries, which can extend a period by 1/32. Ghost
    insertions and lookups are deferred until that scan, because batching cuts their cost to a third. Eligible cold
    entries are queued, and the rest are ranked a sixteenth at a time: numpy selects from 100,000 entries faster than a
    Python heap yields a few hundred. An entry that becomes eligible later but belongs in the current ranking goes to
    the `_late` heap. The order is therefore exact apart from the delay between scans.
    """

    def __init__(
        self,
        k: int = 2,
        correlated_share: float = CORRELATED_SHARE,
        history_per_entry: float = HISTORY_PER_ENTRY,
        k_max: int | None = None,
    ) -> None:
        """Create an empty policy that ranks entries by their `k`-th most recent access.

        `correlated_share` is the correlated-reference period in turnovers, and `history_per_entry` is the number of
        ghosts per resident entry. `k_max`, which defaults to `k`, is the largest K that can be set later.
        """
        self._k = k
        self._k_max = k_max or k  # The number of accesses recorded per entry.
        self._correlated_share = correlated_share
        self._history_per_entry = history_per_entry if self._k_max > 1 else 0
        self._now = 0
        self._period = 0
        self._peak_entries = 0
        self._last = array("I")  # 0 for a free slot
        self._burst = array("I")
        # Gaps are stored newest first. A gap of 0 ends the history, and later columns are undefined.
        self._gaps = tuple(array("H") for _ in range(max(1, self._k_max - 1)))
        self._slots: SlotMap[Key] = SlotMap(self._last, self._burst, *self._gaps)
        self._scanned_until = 0  # Entries last accessed at or before this time have been scanned.
        self._next_scan_at = 0
        # Cold entries as (slots, last access times), oldest last: the current chunk and those queued behind it.
        self._cold_chunk: tuple[list[int], list[int]] = ([], [])
        self._cold_queue: deque[tuple[array[int], array[int]]] = deque()
        self._ranked: tuple[list[int], list[int], list[int]] = ([], [], [])  # slots, last and K-th access times
        self._ranked_below = 0  # Scanned entries with an earlier K-th access are in `_ranked` or `_late`.
        self._late: list[tuple[int, int]] = []  # A heap of (K-th access, last access << SLOT_BITS | slot).
        self._ghost_burst = array("I")
        self._ghost_gaps = tuple(array("H") for _ in range(self._k_max - 2))
        self._ghosts = GhostTable(self._ghost_burst, *self._ghost_gaps)
        # The keys, burst times and gaps of evicted entries that are not yet in the ghost table.
        self._evicted: list[Key] = []
        self._evicted_burst: list[int] = []
        self._evicted_gaps: tuple[list[int], ...] = tuple([] for _ in self._ghost_gaps)

    def __len__(self) -> int:
        return len(self._slots.numbers)

    def __contains__(self, key: object) -> bool:
        return key in self._slots.numbers

    @property
    def k(self) -> int:
        """The K in LRU-K: entries are ranked by their K-th most recent access."""
        return self._k

    @k.setter
    def k(self, k: int) -> None:
        """Set K, up to `k_max`. Rebuilding the eviction order takes O(n log n) time."""
        assert 1 <= k <= 1 + len(self._gaps)
        self._k = k
        self._reset_order()

    def hit(self, key: Key) -> None:
        """Record an access. Accesses within the correlated-reference period extend the current burst."""
        slot = self._slots.numbers[key]
        now = self._now = self._now + 1
        last = self._last
        gap = now - last[slot]
        last[slot] = now
        if gap > self._period:
            self._period = int(self._correlated_share * len(self._slots))  # The period grows as the store fills.
            if gap > self._period:
                if self._gaps[0][slot] == _UNKNOWN:
                    self._restore_history([slot])
                self._push_gap(slot, gap)
                self._burst[slot] = now
        if now >= TIME_MAX:
            self._rebase_clock()

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key`. Its history is restored later if it has a ghost."""
        now = self._now = self._now + 1
        slot = self._slots.add(key)
        self._last[slot] = self._burst[slot] = now
        self._gaps[0][slot] = _UNKNOWN
        if now >= TIME_MAX:
            self._rebase_clock()

    def evict(self) -> Key:
        """Evict and return the eligible key with the largest backward K-distance, falling back to the LRU key."""
        if self._now >= self._next_scan_at or len(self._evicted) >= PENDING_GHOSTS_MAX:
            self._scan()
        last = self._last
        chunk, stamps = self._cold_chunk
        while chunk:
            slot = chunk.pop()
            if last[slot] == stamps.pop():
                break
        else:
            slot = self._pop_victim()
        last[slot] = 0
        key = self._slots.keys[slot]
        self._slots.release(key)
        self._evicted.append(key)
        self._evicted_burst.append(self._burst[slot])
        if self._evicted_gaps:
            for gaps, column in zip(self._evicted_gaps, self._gaps, strict=False):
                gaps.append(column[slot])
        return key

    def remove(self, key: Key) -> None:
        """Remove `key` without leaving a ghost."""
        self._last[self._slots.release(key)] = 0

    def resize(self, capacity: int) -> None:
        """Do nothing, because the period and the history scale with the number of entries."""

    def check(self) -> None:
        """Assert that every possible victim can be found, and that the history is bounded."""
        self._slots.check()
        self._ghosts.check()
        self._check_order()
        assert all(self._last[slot] == 0 for slot, key in enumerate(self._slots.keys) if key is None)
        unknown = [slot for slot in self._slots.numbers.values() if self._gaps[0][slot] == _UNKNOWN]
        assert all(self._last[slot] > self._scanned_until for slot in unknown)
        assert len(self._ghosts) <= 1.5 * max(64, self._history_per_entry * self._peak_entries)
        assert len(self._evicted) <= PENDING_GHOSTS_MAX
        assert {len(rows) for rows in (self._evicted_burst, *self._evicted_gaps)} == {len(self._evicted)}
        assert sum(len(slots) for slots, _ in self._cold_queue) <= 3 * len(self._slots.keys)
        assert len(self._late) <= len(self._slots.keys) + RANKED_MIN

    def _check_order(self) -> None:
        """Assert that the cold queue and the ranking contain every entry that they should."""
        resident = np.array([*self._slots.numbers.values()], np.int64)
        accesses = dict(zip(resident.tolist(), self._kth_access_times(resident).tolist(), strict=True))
        eligible = {slot for slot in accesses if self._last[slot] <= self._scanned_until}
        chunks = [self._cold_chunk, *self._cold_queue]
        queued = {slot for chunk in chunks for slot, last in zip(*chunk, strict=True) if self._last[slot] == last}
        assert {slot for slot in eligible if not accesses[slot]} == queued
        listed = {*self._ranked[0]} | {item & SLOT_MASK for _, item in self._late}
        assert {slot for slot in eligible if 0 < accesses[slot] < self._ranked_below} <= listed

    def _push_gap(self, slot: int, gap: int) -> None:
        """Prepend an inter-access gap to a slot's history. Gaps are exact below 2,048 and within 0.1% above."""
        columns = self._gaps
        for column in range(len(columns) - 1, 0, -1):
            columns[column][slot] = columns[column - 1][slot]
        if gap < 0x800:
            columns[0][slot] = gap
        else:
            shift = gap.bit_length() - 11
            columns[0][slot] = shift << 11 | gap >> shift

    def _pop_victim(self) -> int:
        """Pop the next victim's slot once the current cold chunk is exhausted.

        Queued cold entries go first, then ranked ones. If no entry is eligible, the least recently used is chosen.
        """
        last = self._last
        while self._cold_queue:
            slots, last_accesses = self._cold_queue.popleft()
            chunk, stamps = self._cold_chunk = slots.tolist(), last_accesses.tolist()
            while chunk:
                slot = chunk.pop()
                if last[slot] == stamps.pop():
                    return slot
        slot = self._pop_ranked()
        if slot < 0 and self._now - self._period > self._scanned_until:
            self._scan()
            return self._pop_victim()
        return slot if slot >= 0 else self._least_recent()

    def _scan(self) -> None:
        """Find entries whose correlated-reference period has ended and make them eligible for eviction."""
        entries = len(self._slots)
        self._period = int(self._correlated_share * entries)
        self._next_scan_at = self._now + max(self._period // SCANS_PER_PERIOD, min(SCAN_INTERVAL_MIN, entries // 8))
        self._flush_ghosts()
        cutoff = self._now - self._period
        if cutoff > self._scanned_until:
            last = np.frombuffer(self._last, np.uint32)
            ended = np.flatnonzero((last > self._scanned_until) & (last <= cutoff))
            self._scanned_until = cutoff
            self._restore_history(ended[np.frombuffer(self._gaps[0], np.uint16)[ended] == _UNKNOWN].tolist())
            self._enqueue_eligible(ended)
            self._rebuild_if_stale()

    def _enqueue_eligible(self, eligible: npt.NDArray[np.int64]) -> None:
        """Add newly eligible slots to the cold queue or, if they belong in the current ranking, to the late heap."""
        last = np.frombuffer(self._last, np.uint32)
        accesses = self._kth_access_times(eligible)
        is_cold = accesses == 0
        cold = eligible[is_cold]
        if len(cold):
            cold = cold[np.argsort(last[cold])[::-1]]
            for at in range(len(cold), 0, -CHUNK_SIZE):
                part = cold[max(0, at - CHUNK_SIZE) : at]
                self._cold_queue.append((_to_uint32_array(part), _to_uint32_array(last[part])))
        for at in np.flatnonzero(~is_cold & (accesses < self._ranked_below)).tolist():
            slot = int(eligible[at])
            heapq.heappush(self._late, (int(accesses[at]), self._last[slot] << SLOT_BITS | slot))

    def _flush_ghosts(self) -> None:
        """Move buffered evictions into the ghost table, growing it if necessary."""
        entries = max(len(self._slots), len(self._evicted))
        if entries > self._peak_entries:
            self._peak_entries = entries
            if self._history_per_entry:
                self._ghosts.reserve(self._history_per_entry * entries)
        if self._ghosts.sets:
            self._put_ghosts()
        self._evicted.clear()
        self._evicted_burst.clear()
        for gaps in self._evicted_gaps:
            gaps.clear()

    def _put_ghosts(self) -> None:
        """Write the histories of the buffered evictions to the ghost table."""
        if len(self._evicted) < VECTORIZE_MIN:
            for at, key in enumerate(self._evicted):
                row = self._ghosts.put(key_digest(key))
                self._ghost_burst[row] = self._evicted_burst[at]
                for ghost_column, gaps in zip(self._ghost_gaps, self._evicted_gaps, strict=True):
                    ghost_column[row] = gaps[at]
            return
        rows = self._ghosts.put_many(key_digests(self._evicted))
        np.frombuffer(self._ghost_burst, np.uint32)[rows] = self._evicted_burst
        for ghost_column, gaps in zip(self._ghost_gaps, self._evicted_gaps, strict=True):
            np.frombuffer(ghost_column, np.uint16)[rows] = gaps

    def _restore_history(self, slots: list[int]) -> None:
        """Restore the access history of newly admitted slots from the ghost table."""
        self._flush_ghosts()
        ghosts, keys = self._ghosts, self._slots.keys
        for slot in slots:
            self._gaps[0][slot] = 0
        if not ghosts.sets:
            return
        if len(slots) < VECTORIZE_MIN:
            rows = [ghosts.find(key_digest(keys[slot])) for slot in slots]
        else:
            rows = ghosts.find_many(key_digests([keys[slot] for slot in slots])).tolist()
        for slot, row in zip(slots, rows, strict=True):
            # A ghost created after this entry was admitted belongs to another key.
            if row >= 0 and (gap := self._burst[slot] - self._ghost_burst[row]) > 0:
                ghosts.remove(row)
                for column, gaps in zip(self._gaps, self._ghost_gaps, strict=False):
                    column[slot] = gaps[row]
                self._push_gap(slot, gap)

    def _pop_ranked(self) -> int:
        """Pop the eligible slot with the oldest K-th access, or return -1 if there is none."""
        last = self._last
        while True:
            (slots, stamps, accesses), late = self._ranked, self._late
            while slots and last[slots[-1]] != stamps[-1]:
                slots.pop()
                stamps.pop()
                accesses.pop()
            while late and last[late[0][1] & SLOT_MASK] != late[0][1] >> SLOT_BITS:
                heapq.heappop(late)
            if late and (not slots or late[0][0] < accesses[-1]):
                return heapq.heappop(late)[1] & SLOT_MASK
            if slots:
                stamps.pop()
                accesses.pop()
                return slots.pop()
            if self._ranked_below == ALL_RANKED:
                return -1
            self._rank()

    def _rank(self) -> None:
        """Select and sort the next victims among the eligible entries, all of which have K accesses."""
        last = np.frombuffer(self._last, np.uint32)
        eligible = np.flatnonzero((last > 0) & (last <= self._scanned_until))
        accesses = self._kth_access_times(eligible)
        count = max(RANKED_MIN, int(len(self._slots) * RANKED_SHARE))
        self._ranked_below = ALL_RANKED
        if len(eligible) > count:
            chosen = np.argpartition(accesses, count)[: count + 1]
            self._ranked_below = int(accesses[chosen[-1]])
            eligible, accesses = eligible[chosen[:-1]], accesses[chosen[:-1]]
        order = np.lexsort((last[eligible], accesses))[::-1]
        self._ranked = eligible[order].tolist(), last[eligible[order]].tolist(), accesses[order].tolist()

    def _kth_access_times(self, slots: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Return each slot's K-th most recent access time, or 0 if it has fewer accesses. A burst counts once."""
        accesses = np.frombuffer(self._burst, np.uint32)[slots].astype(np.int64)
        is_known = np.ones(len(slots), np.bool_)
        for column in self._gaps[: self._k - 1]:
            gaps = np.frombuffer(column, np.uint16)[slots].astype(np.int64)
            is_known &= gaps > 0
            accesses -= (gaps & 0x7FF) << (gaps >> 11)
        return np.where(is_known, np.maximum(accesses, 1), 0)

    def _least_recent(self) -> int:
        """Return the least recently used slot."""
        last = np.frombuffer(self._last, np.uint32)
        resident = np.flatnonzero(last)
        return int(resident[np.argmin(last[resident])])

    def _reset_order(self) -> None:
        """Discard the eviction order so that the next eviction rebuilds it."""
        self._cold_chunk, self._ranked = ([], []), ([], [], [])
        self._late, self._ranked_below = [], 0
        self._cold_queue.clear()
        self._scanned_until = self._next_scan_at = 0

    def _rebuild_if_stale(self) -> None:
        """Rebuild the eviction order if its queues have accumulated too many stale items."""
        entries = len(self._slots.keys)
        if sum(len(slots) for slots, _ in self._cold_queue) > 2 * entries or len(self._late) > entries:
            self._reset_order()
            self._scan()

    def _rebase_clock(self) -> None:
        """Shift all timestamps back so that the 32-bit logical clock does not overflow."""
        self._flush_ghosts()
        by = self._now // 2
        for times in (self._last, self._burst, self._ghost_burst):
            rebase_timestamps(times, by)
        self._now -= by
        self._reset_order()


def _to_uint32_array(values: npt.NDArray[np.int64] | npt.NDArray[np.uint32]) -> array[int]:
    return array("I", values.astype(np.uint32).tobytes())
