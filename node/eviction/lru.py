"""Least recently used (LRU) eviction."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic

from .policy import NO_HINTS, EvictionHints, Key


class LRU(Generic[Key]):
    """Evicts the least recently used entry. Operations take O(1) time.

    LRU suits most workloads and is the baseline for the other policies. It fails on scans and loops larger than the
    store, where each entry is evicted just before it is needed.
    """

    def __init__(self) -> None:
        self._order: OrderedDict[Key, None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._order)

    def __contains__(self, key: object) -> bool:
        return key in self._order

    def hit(self, key: Key) -> None:
        """Mark `key` as the most recently used."""
        self._order.move_to_end(key)

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key` as the most recently used."""
        self._order[key] = None

    def evict(self) -> Key:
        """Evict and return the least recently used key."""
        return self._order.popitem(last=False)[0]

    def remove(self, key: Key) -> None:
        del self._order[key]

    def ranked_keys(self) -> list[Key]:
        """Return the keys, most recently used first."""
        return list(reversed(self._order))

    def resize(self, capacity: int) -> None:
        """Do nothing: the order does not depend on the capacity."""

    def check(self) -> None:
        """Do nothing: there is only one structure."""
