"""Remembers which entries this node has stored recently, for incremental exports. This module does no I/O.

The log is short and lives in memory. Whenever it cannot tell, an entry counts as recent, because exporting an entry
twice is harmless and omitting it is not.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Sequence

import numpy as np

from ...protocol.key_hashes import hash_key

ROWS_MIN, ROWS_MAX = 4096, 2**20
MEMORY_BYTES_PER_ROW = 512  # A row takes 8 bytes, so the log takes up to 1/64 of `--memory`.
_TICKS_PER_S = 10


class AdditionLog:
    """The hashes of the most recently stored keys, in order of time."""

    def __init__(self, memory_bytes: int, uptime: Callable[[], float]) -> None:
        self.rows_max = min(max(ROWS_MIN, memory_bytes // MEMORY_BYTES_PER_ROW), ROWS_MAX)
        self._uptime = uptime
        self._started_s = uptime()
        self._key_hashes = array("I")
        self._ticks = array("I")
        self._complete_after = 0  # Every addition after this tick is in the log.

    def record(self, key: bytes) -> None:
        if len(self._ticks) >= self.rows_max:
            dropped = self.rows_max // 8
            self._complete_after = self._ticks[dropped - 1]
            del self._key_hashes[:dropped], self._ticks[:dropped]
        self._key_hashes.append(hash_key(key))
        self._ticks.append(self._tick(0.0))

    def select_older(self, keys: Sequence[bytes], age_s: float) -> set[bytes]:
        """Return those of the stored `keys` that have certainly not been written within the last `age_s`."""
        if (first := self._tick(age_s)) <= self._complete_after:
            return set()
        recent = np.array(self._key_hashes[bisect_left(self._ticks, first) :], np.uint32)
        is_recent = np.isin(np.array(list(map(hash_key, keys)), np.uint32), recent)
        return {key for key, flag in zip(keys, is_recent.tolist(), strict=True) if not flag}

    def _tick(self, age_s: float) -> int:
        return int((self._uptime() - age_s - self._started_s) * _TICKS_PER_S)
