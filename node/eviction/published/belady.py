"""Belady's MIN, the offline algorithm that gives an upper bound for the other policies."""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from typing import Generic

from ..policy import NO_HINTS, EvictionHints, Key

_HEAP_SLACK = 64


class Belady(Generic[Key]):
    """Evicts the entry whose next access is furthest in the future. Operations take O(log n) time.

    `future` must list every hit and admission in order. The policy is optimal for entries of equal size (R. L. Mattson
    et al., "Evaluation techniques for storage hierarchies", IBM Systems Journal 9(2), 1970). With variable sizes it
    remains strong, but finding the optimum is NP-hard. See L. A. Belady, "A study of replacement algorithms for a
    virtual-storage computer", IBM Systems Journal 5(2), 1966.
    """

    def __init__(self, future: Sequence[Key]) -> None:
        self._future = future
        self._next_access = _find_next_accesses(future)
        self._now = 0
        self._resident: dict[Key, int] = {}  # Maps each key to its next access time.
        self._heap: list[tuple[int, int]] = []  # Items are (-next access, previous access) and may be stale.

    def __len__(self) -> int:
        return len(self._resident)

    def __contains__(self, key: object) -> bool:
        return key in self._resident

    def hit(self, key: Key) -> None:
        """Reprioritize `key` by its next access in the trace."""
        self._advance(key)

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key`, prioritized by its next access in the trace."""
        self._advance(key)

    def evict(self) -> Key:
        """Evict and return the key needed last. Among keys that are never needed again, choose the newest."""
        while True:
            next_access, since = heapq.heappop(self._heap)
            key = self._future[since]
            if self._resident.get(key) == -next_access:
                del self._resident[key]
                return key

    def remove(self, key: Key) -> None:
        del self._resident[key]

    def resize(self, capacity: int) -> None:
        """Do nothing: the order does not depend on the capacity."""

    def check(self) -> None:
        """Assert that the heap is bounded and lists every entry under its next access time."""
        known = {(self._future[since], -next_access) for next_access, since in self._heap}
        assert known >= self._resident.items()
        assert len(self._heap) <= 2 * len(self._resident) + _HEAP_SLACK or not self._resident

    def _advance(self, key: Key) -> None:
        """Consume the next access in the trace, which must be to `key`, and record when the key is needed again."""
        assert self._future[self._now] == key, f"Access {self._now} must be to {self._future[self._now]!r}, not {key!r}"
        self._resident[key] = self._next_access[self._now]
        heapq.heappush(self._heap, (-self._next_access[self._now], self._now))
        self._now += 1
        if len(self._heap) > 2 * len(self._resident) + _HEAP_SLACK:
            self._heap = [item for item in self._heap if self._resident.get(self._future[item[1]]) == -item[0]]
            heapq.heapify(self._heap)


def _find_next_accesses(future: Sequence[Key]) -> list[int]:
    """Return the index of the next access to the same key for each access, or an index past the end if none follows."""
    never = len(future)
    following: dict[Key, int] = {}
    accesses = [0] * len(future)
    for index in range(len(future) - 1, -1, -1):
        accesses[index] = following.get(future[index], never + index)
        following[future[index]] = index
    return accesses
