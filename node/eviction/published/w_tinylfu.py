"""W-TinyLFU, which admits an entry from a small window only if it is more popular than the entry it would replace."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic

from xxhash import xxh3_64_intdigest

from ..frequency_sketch import FrequencySketch, key_digest
from ..policy import NO_HINTS, EvictionHints, Key

# These are the shares from section 4 of the paper. The protected share is a fraction of the main cache.
WINDOW_SHARE = 0.01
PROTECTED_SHARE = 0.8


class WTinyLFU(Generic[Key]):
    """Combines an LRU window, a frequency filter and a segmented LRU. Operations take amortized O(1) time.

    An aging sketch counts all accesses, including those to nonresident keys. The window's oldest entry replaces the
    main cache's victim only if its frequency is strictly higher, so scans never get past the window. The window absorbs
    bursts that the sketch has not yet seen. The policy is strong when popularity is stable, but its 1% window is too
    small when recency dominates. Unlike Caffeine, this version does not resize the window by hill climbing.

    See G. Einziger, R. Friedman, B. Manes, "TinyLFU: a highly efficient cache admission policy", ACM Transactions on
    Storage 13(4), 2017, section 4. This version has no doorkeeper and no randomized admission against flooding.
    """

    def __init__(self, capacity: int) -> None:
        self._sketch = FrequencySketch()
        # Each queue maps keys to sizes, least recently used first.
        self._window: OrderedDict[Key, int] = OrderedDict()
        self._probation: OrderedDict[Key, int] = OrderedDict()
        self._protected: OrderedDict[Key, int] = OrderedDict()
        self._window_size = self._probation_size = self._protected_size = 0
        self.resize(capacity)

    def __len__(self) -> int:
        return len(self._window) + len(self._probation) + len(self._protected)

    def __contains__(self, key: object) -> bool:
        return key in self._protected or key in self._probation or key in self._window

    def hit(self, key: Key) -> None:
        """Record an access, promoting `key` to the protected segment if it is on probation."""
        self._sketch.add(xxh3_64_intdigest(key) if isinstance(key, bytes) else key_digest(key))
        if key in self._protected:
            self._protected.move_to_end(key)
        elif key in self._probation:
            self._protected[key] = size = self._probation.pop(key)
            self._probation_size -= size
            self._protected_size += size
            self._trim_protected()
        else:
            self._window.move_to_end(key)

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key` to the window. Overflow enters the main cache unfiltered while there is space."""
        self._window[key] = size
        self._window_size += size
        if self._window_size > self._window_max and self._probation_size + self._protected_size < self._main_max:
            self._fill_main()
        self._sketch.add(xxh3_64_intdigest(key) if isinstance(key, bytes) else key_digest(key))

    def evict(self) -> Key:
        """Evict and return the less frequent of the window's oldest key and the main cache's victim."""
        main = self._probation or self._protected
        if not main:
            return self._pop_window()
        victim = next(iter(main))
        if self._window_size >= self._window_max:
            candidate = next(iter(self._window))
            counts, mask = self._sketch.counts, self._sketch.mask
            if isinstance(candidate, bytes) and isinstance(victim, bytes):  # This inlines `key_digest` for speed.
                candidate_digest, victim_digest = xxh3_64_intdigest(candidate), xxh3_64_intdigest(victim)
            else:
                candidate_digest, victim_digest = key_digest(candidate), key_digest(victim)
            if counts[candidate_digest & mask] <= counts[victim_digest & mask]:
                return self._pop_window()
            self._probation[candidate] = size = self._window.pop(candidate)
            self._window_size -= size
            self._probation_size += size
        if main is self._protected:
            self._protected_size -= main.pop(victim)
        else:
            self._probation_size -= main.pop(victim)
        return victim

    def remove(self, key: Key) -> None:
        if key in self._protected:
            self._protected_size -= self._protected.pop(key)
        elif key in self._probation:
            self._probation_size -= self._probation.pop(key)
        else:
            self._window_size -= self._window.pop(key)

    def resize(self, capacity: int) -> None:
        """Recompute the segment limits and demote excess protected entries to probation."""
        resident = self._window_size + self._probation_size + self._protected_size
        if resident > capacity:
            self._sketch.shrink(len(self) * capacity // resident)
        self._window_max = max(1.0, WINDOW_SHARE * capacity)
        self._main_max = capacity - self._window_max
        self._protected_max = PROTECTED_SHARE * self._main_max
        self._trim_protected()

    def check(self) -> None:
        """Assert that the queues are disjoint, their sizes are correct and the protected segment is bounded."""
        queues = (self._window, self._probation, self._protected)
        sizes = [self._window_size, self._probation_size, self._protected_size]
        assert len({key for queue in queues for key in queue}) == len(self)
        assert [sum(queue.values()) for queue in queues] == sizes
        assert self._protected_size <= self._protected_max
        self._sketch.check()

    def _pop_window(self) -> Key:
        """Remove and return the oldest key in the window."""
        key, size = self._window.popitem(False)
        self._window_size -= size
        return key

    def _trim_protected(self) -> None:
        """Demote the oldest protected entries to probation until the segment is within its limit."""
        while self._protected_size > self._protected_max:
            key, size = self._protected.popitem(False)
            self._probation[key] = size
            self._protected_size -= size
            self._probation_size += size

    def _fill_main(self) -> None:
        """Move window overflow to probation while the main cache has space."""
        while self._window_size > self._window_max and self._probation_size + self._protected_size < self._main_max:
            key, size = self._window.popitem(False)
            self._probation[key] = size
            self._window_size -= size
            self._probation_size += size
        self._sketch.reserve(len(self))
