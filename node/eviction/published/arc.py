"""Adaptive replacement cache (ARC), which uses ghost lists to balance recency and frequency."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic

from ..policy import NO_HINTS, EvictionHints, Key


class ARC(Generic[Key]):
    """Splits the capacity between LRU lists of entries seen once and seen repeatedly. Operations take O(1) time.

    Each list keeps ghosts of its recent evictions. A miss on a ghost shows that its list was too short and shifts
    `_recent_target` in that list's favor, by more if it has fewer ghosts. Keys from a scan never return, so they do not
    shift the target.

    See N. Megiddo, D. Modha, "ARC: a self-tuning, low overhead replacement cache", FAST 2003, figure 4. T1, B1, T2, B2
    and p are `_recent`, `_recent_ghosts`, `_frequent`, `_frequent_ghosts` and `_recent_target`. The store evicts before
    it reveals the new key, so the target moves one eviction later than in the paper, and the tie-break for a key in B2
    (|T1| = p) is omitted. Neither changes a hit ratio on the traces by more than 0.1 points.

    The lists are plain dictionaries because the method calls of `SizedQueue` made each request 50% slower.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._recent_target = 0.0
        # Each list maps keys to sizes, least recently used first.
        self._recent: OrderedDict[Key, int] = OrderedDict()
        self._frequent: OrderedDict[Key, int] = OrderedDict()
        self._recent_ghosts: OrderedDict[Key, int] = OrderedDict()
        self._frequent_ghosts: OrderedDict[Key, int] = OrderedDict()
        self._recent_size = self._frequent_size = 0
        self._recent_ghosts_size = self._frequent_ghosts_size = 0

    def __len__(self) -> int:
        return len(self._recent) + len(self._frequent)

    def __contains__(self, key: object) -> bool:
        return key in self._frequent or key in self._recent

    def hit(self, key: Key) -> None:
        """Make `key` the most recently used entry of the frequent list."""
        frequent = self._frequent
        if key in frequent:
            frequent.move_to_end(key)
        else:
            frequent[key] = size = self._recent.pop(key)
            self._recent_size -= size
            self._frequent_size += size

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key`. If it is a ghost, grow the target size of the list that evicted it."""
        if key in self._recent_ghosts:
            recent, frequent = self._recent_ghosts_size, self._frequent_ghosts_size
            self._recent_ghosts_size -= self._recent_ghosts.pop(key)
            self._recent_target = min(self._recent_target + size * max(1.0, frequent / recent), float(self._capacity))
            self._frequent[key] = size
            self._frequent_size += size
        elif key in self._frequent_ghosts:
            recent, frequent = self._recent_ghosts_size, self._frequent_ghosts_size
            self._frequent_ghosts_size -= self._frequent_ghosts.pop(key)
            self._recent_target = max(self._recent_target - size * max(1.0, recent / frequent), 0.0)
            self._frequent[key] = size
            self._frequent_size += size
        else:
            self._recent[key] = size
            self._recent_size += size
        self._trim_ghosts()

    def evict(self) -> Key:
        """Evict the least recently used entry of the list that exceeds its share, and keep it as a ghost."""
        is_over = self._recent_size + self._frequent_size > self._capacity
        if self._recent and (self._recent_size > self._recent_target or not self._frequent):
            key, size = self._recent.popitem(False)
            self._recent_ghosts[key] = size
            self._recent_size -= size
            self._recent_ghosts_size += size
        else:
            key, size = self._frequent.popitem(False)
            self._frequent_ghosts[key] = size
            self._frequent_size -= size
            self._frequent_ghosts_size += size
        if is_over:  # The capacity has just been reduced.
            self._trim_ghosts()
        return key

    def remove(self, key: Key) -> None:
        """Remove `key` without leaving a ghost."""
        if key in self._frequent:
            self._frequent_size -= self._frequent.pop(key)
        else:
            self._recent_size -= self._recent.pop(key)

    def resize(self, capacity: int) -> None:
        """Set the capacity, and clamp the target and ghost lists to it."""
        self._capacity = capacity
        self._recent_target = min(self._recent_target, float(capacity))
        self._trim_ghosts()

    def check(self) -> None:
        """Assert that the lists are disjoint, their sizes are correct and the paper's bounds hold."""
        lists = (self._recent, self._recent_ghosts, self._frequent, self._frequent_ghosts)
        sizes = (self._recent_size, self._recent_ghosts_size, self._frequent_size, self._frequent_ghosts_size)
        assert len({key for entries in lists for key in entries}) == sum(len(entries) for entries in lists)
        assert [sum(entries.values()) for entries in lists] == [*sizes]
        assert 0.0 <= self._recent_target <= self._capacity
        assert not self._recent_ghosts or self._recent_size + self._recent_ghosts_size <= self._capacity
        assert not self._frequent_ghosts or sum(sizes) <= 2 * self._capacity

    def _trim_ghosts(self) -> None:
        """Drop ghosts until the recent list and its ghosts fit in the capacity, and all lists in twice the capacity."""
        over = self._recent_size + self._recent_ghosts_size - self._capacity
        while over > 0 and self._recent_ghosts:
            size = self._recent_ghosts.popitem(False)[1]
            self._recent_ghosts_size -= size
            over -= size
        over = self._recent_size + self._recent_ghosts_size + self._frequent_size + self._frequent_ghosts_size
        over -= 2 * self._capacity
        while over > 0 and self._frequent_ghosts:
            size = self._frequent_ghosts.popitem(False)[1]
            self._frequent_ghosts_size -= size
            over -= size
