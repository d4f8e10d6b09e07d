"""Decides whether a hit from the disk or a peer enters a full memory tier.

Promoting one entry and evicting another costs more than reading from the page cache, and an epoch over a large data
set would do that for almost every read. Admitting only second hits avoids the cost, but loses up to 4 points of memory
hits on real traces, in which many entries are read just twice. First hits are therefore admitted for as long as some
of them are soon read again. Without such repeats, the reads are a scan, and only a second hit is admitted.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

# The filter remembers as many first hits as memory has entries, within these limits. The maximum takes 2 MB.
TRACKED_KEYS_MIN = 32
TRACKED_KEYS_MAX = 8192
# A scan begins after this share of the memory's entries has been read without a repeat. It can evict only that many.
SCAN_SHARE = 1 / 8


class ScanFilter:
    """Tells scans from other reads. It measures time in hits outside memory."""

    def __init__(self) -> None:
        self._tick = 0
        self._first_hits: OrderedDict[bytes, int] = OrderedDict()  # The tick of each that has not been repeated.
        self._scan_length = 0.0
        self._scan_begins_at = 0.0

    def admit(self, key: bytes, entries: int) -> bool:
        """Record a hit outside a full memory of `entries` entries, and return whether it should enter."""
        self._tick += 1
        self._scan_length = SCAN_SHARE * entries
        if key in self._first_hits:
            self._record_repeat(key)
            return True
        self._first_hits[key] = self._tick
        keys_max = min(max(entries, TRACKED_KEYS_MIN), TRACKED_KEYS_MAX)
        while len(self._first_hits) > keys_max:
            self._first_hits.popitem(last=False)
        return self._tick <= self._scan_begins_at

    def record_memory_hits(self, keys: Sequence[bytes]) -> None:
        if self._first_hits:
            for key in filter(self._first_hits.__contains__, keys):
                self._record_repeat(key)

    def _record_repeat(self, key: bytes) -> None:
        # Slower repeats do not count, because each shuffled epoch begins with many from the end of the last one.
        if self._tick - self._first_hits.pop(key) <= self._scan_length:
            self._scan_begins_at = self._tick + self._scan_length
