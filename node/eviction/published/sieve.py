"""SIEVE, in which a hand sweeps a FIFO queue and evicts entries not visited since its last pass."""

from __future__ import annotations

from typing import Generic

from ..policy import NO_HINTS, EvictionHints, Key


class _Entry(Generic[Key]):
    __slots__ = ("is_used", "key", "newer", "older")

    def __init__(self, key: Key | None) -> None:
        self.key = key
        self.is_used = False
        self.newer: _Entry[Key] = self
        self.older: _Entry[Key] = self


class Sieve(Generic[Key]):
    """Evicts using one queue, a visited bit per entry and a hand. Operations take amortized O(1) time.

    The hand moves from old to new, clearing visited bits until it finds an unvisited entry. Unlike in CLOCK, survivors
    keep their position and collect at the old end, which the hand revisits only after passing all new entries. New
    entries are thus demoted quickly while popular ones are retained.

    See Y. Zhang, J. Yang, Y. Yue, Y. Vigfusson, K. V. Rashmi, "SIEVE is simpler than LRU: an efficient turn-key
    eviction algorithm for web caches", NSDI 2024, algorithm 1.
    """

    def __init__(self) -> None:
        self._sentinel: _Entry[Key] = _Entry(None)  # Its `newer` is the oldest entry and its `older` the newest.
        self._hand = self._sentinel
        self._entries: dict[Key, _Entry[Key]] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, key: object) -> bool:
        return key in self._entries

    def hit(self, key: Key) -> None:
        """Mark `key` as visited."""
        self._entries[key].is_used = True

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Append `key` to the queue as unvisited."""
        entry = _Entry(key)
        newest = self._sentinel.older
        entry.older, entry.newer = newest, self._sentinel
        newest.newer = self._sentinel.older = entry
        self._entries[key] = entry

    def evict(self) -> Key:
        """Advance the hand to the next unvisited key, wrapping around if necessary, then evict and return that key."""
        entry = self._hand
        while entry.key is None or entry.is_used:
            entry.is_used = False
            entry = entry.newer
        self._hand = entry
        self.remove(entry.key)
        return entry.key

    def remove(self, key: Key) -> None:
        """Unlink `key`, advancing the hand if it points there."""
        entry = self._entries.pop(key)
        entry.older.newer, entry.newer.older = entry.newer, entry.older
        if self._hand is entry:
            self._hand = entry.newer

    def resize(self, capacity: int) -> None:
        """Do nothing: the order does not depend on the capacity."""

    def check(self) -> None:
        """Assert that the queue holds each key once, and that the hand is on it."""
        resident, entry, is_hand_seen = 0, self._sentinel.newer, self._hand is self._sentinel
        while entry.key is not None:
            assert self._entries[entry.key] is entry
            assert entry.newer.older is entry
            is_hand_seen |= entry is self._hand
            resident += 1
            entry = entry.newer
        assert resident == len(self._entries)
        assert is_hand_seen
