"""A compact set of key fingerprints."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Sequence

import numpy as np

# An in-place change takes 0.7 µs with 1,000 keys and 1.2 µs with 16,000. A buffered change takes 2 µs in both cases.
_IN_PLACE_MAX = 16_384
_BUFFER_MIN = 64
_BUFFER_DIVISOR = 64
_SEARCHED_TOGETHER_MIN = 16


class FingerprintSet:
    """A set of 4-byte key fingerprints, stored as a sorted array for binary search.

    A short array is modified in place. Changes to a long array are buffered, and merged once they exceed both 64
    entries and 1/64 of its length. Each change thus costs about 64 copied entries, without spikes in memory or CPU
    time.
    """

    __slots__ = ("_buffer", "_count", "_sorted")

    def __init__(self) -> None:
        self._sorted = array("I")
        self._buffer: dict[int, bool] = {}  # Buffered changes to `_sorted`: True if added, False if removed.
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, fingerprint: int) -> bool:
        buffered = self._buffer.get(fingerprint)
        if buffered is not None:
            return buffered
        ordered = self._sorted  # `_array_contains` is inlined because each request runs this for every tracked peer.
        index = bisect_left(ordered, fingerprint)
        return index < len(ordered) and ordered[index] == fingerprint

    def contains_any(self, fingerprints: Sequence[int]) -> bool:
        """Return whether any of `fingerprints` is in the set, at a fraction of the cost of testing each."""
        if len(fingerprints) < _SEARCHED_TOGETHER_MIN or not self._sorted:
            return any(map(self.__contains__, fingerprints))
        ordered, wanted = np.frombuffer(self._sorted, np.uint32), np.array(fingerprints, np.uint32)
        listed = wanted[ordered.take(ordered.searchsorted(wanted), mode="clip") == wanted]
        return any(map(self._buffer.get, fingerprints)) or any(map(self.__contains__, listed.tolist()))

    def add(self, fingerprint: int) -> bool:
        """Add `fingerprint` and return whether it was new."""
        changed = self._set_present(fingerprint, True)
        self._merge_if_needed()
        return changed

    def discard(self, fingerprint: int) -> bool:
        """Remove `fingerprint` and return whether it was present."""
        changed = self._set_present(fingerprint, False)
        self._merge_if_needed()
        return changed

    def update(self, added: Sequence[int], removed: Sequence[int]) -> int:
        """Apply the additions, then the removals, and return the net change in size."""
        before = self._count
        if not self._buffer and before + len(added) <= _IN_PLACE_MAX:
            # `_set_present` is inlined because this runs for every change of every tracked peer.
            ordered = self._sorted
            for fingerprint in added:
                index = bisect_left(ordered, fingerprint)
                if index == len(ordered) or ordered[index] != fingerprint:
                    ordered.insert(index, fingerprint)
            for fingerprint in removed:
                index = bisect_left(ordered, fingerprint)
                if index < len(ordered) and ordered[index] == fingerprint:
                    del ordered[index]
            self._count = len(ordered)
            return self._count - before
        for fingerprint in added:
            self._set_present(fingerprint, True)
        for fingerprint in removed:
            self._set_present(fingerprint, False)
        self._merge_if_needed()
        return self._count - before

    def replace(self, fingerprints: array[int]) -> None:
        """Replace the contents with `fingerprints`, which must be sorted and unique. The array is not copied."""
        self._sorted, self._buffer, self._count = fingerprints, {}, len(fingerprints)

    def fingerprints(self) -> array[int]:
        """Return all fingerprints in sorted order. The caller must not modify the array."""
        self._merge()
        return self._sorted

    def check(self) -> None:
        """Assert the internal invariants."""
        assert all(self._array_contains(fingerprint) is not present for fingerprint, present in self._buffer.items())
        gained = sum(1 if present else -1 for present in self._buffer.values())
        assert self._count == len(self._sorted) + gained
        assert len(self._buffer) <= max(_BUFFER_MIN, len(self._sorted) // _BUFFER_DIVISOR)

    def _set_present(self, fingerprint: int, present: bool) -> bool:
        """Add `fingerprint` if `present` is true and remove it otherwise. Return whether the set changed."""
        buffer, ordered = self._buffer, self._sorted
        buffered = buffer.get(fingerprint)
        if buffered is None:
            index = bisect_left(ordered, fingerprint)
            if (index < len(ordered) and ordered[index] == fingerprint) is present:
                return False
            if buffer or len(ordered) > _IN_PLACE_MAX:
                buffer[fingerprint] = present
            elif present:
                ordered.insert(index, fingerprint)
            else:
                del ordered[index]
        elif buffered is present:
            return False
        else:  # This undoes a buffered change.
            del buffer[fingerprint]
        self._count += 1 if present else -1
        return True

    def _merge_if_needed(self) -> None:
        """Merge the buffered changes if the buffer has outgrown its limit."""
        buffered = len(self._buffer)
        if buffered > _BUFFER_MIN and buffered > len(self._sorted) // _BUFFER_DIVISOR:
            self._merge()

    def _array_contains(self, fingerprint: int) -> bool:
        """Return whether `fingerprint` is in the sorted array, ignoring buffered changes."""
        ordered = self._sorted
        index = bisect_left(ordered, fingerprint)
        return index < len(ordered) and ordered[index] == fingerprint

    def _merge(self) -> None:
        """Merge the buffered changes into the sorted array."""
        if not self._buffer:
            return
        existing = np.frombuffer(self._sorted, np.uint32)
        added = np.array(sorted(fp for fp, present in self._buffer.items() if present), np.uint32)
        removed = np.array(sorted(fp for fp, present in self._buffer.items() if not present), np.uint32)
        kept = np.delete(existing, np.searchsorted(existing, removed))
        merged = np.insert(kept, np.searchsorted(kept, added), added)
        self._sorted, self._buffer = array("I"), {}
        self._sorted.frombytes(merged.tobytes())
