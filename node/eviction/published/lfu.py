"""Least frequently used (LFU) eviction."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic

from ..policy import NO_FACTS, Facts, Key


class _Rank(Generic[Key]):
    """A linked-list node that holds the keys with one access count, least recently used first."""

    __slots__ = ("above", "below", "keys", "uses")

    def __init__(self, uses: int) -> None:
        self.uses = uses
        self.keys: OrderedDict[Key, None] = OrderedDict()
        self.above: _Rank[Key] = self
        self.below: _Rank[Key] = self


class LFU(Generic[Key]):
    """Evicts the entry with the fewest accesses, using a linked list of frequency buckets.

    Operations take O(1) time.

    See K. Shah, A. Mitra, D. Matani, "An O(1) algorithm for implementing the LFU cache eviction scheme" (2010). Counts
    restart on readmission ("in-cache LFU"), and ties are broken by LRU.

    Counts never decay, so formerly popular entries outlast currently popular ones, and a new entry must get a hit
    before the next one arrives. LFU has the lowest hit ratio on the traces and is included only for reference.
    """

    def __init__(self) -> None:
        self._ends: _Rank[Key] = _Rank(0)  # The sentinel of the circular list never holds a key.
        self._rank: dict[Key, _Rank[Key]] = {}

    def __len__(self) -> int:
        return len(self._rank)

    def __contains__(self, key: object) -> bool:
        return key in self._rank

    def hit(self, key: Key) -> None:
        """Move `key` to the next frequency bucket."""
        bucket = self._rank[key]
        self._place(key, bucket.uses + 1, bucket)
        self._leave(key, bucket)

    def admit(self, key: Key, size: int = 1, facts: Facts = NO_FACTS) -> None:
        """Add `key` with an access count of 1."""
        self._place(key, 1, self._ends)

    def evict(self) -> Key:
        """Evict and return the least recently used key with the lowest access count."""
        bucket = self._ends.above
        key = next(iter(bucket.keys))
        del self._rank[key]
        self._leave(key, bucket)
        return key

    def remove(self, key: Key) -> None:
        self._leave(key, self._rank.pop(key))

    def resize(self, capacity: int) -> None:
        """Do nothing: the order does not depend on the capacity."""

    def check(self) -> None:
        """Assert that the buckets are ascending, nonempty and consistent with the index."""
        resident, bucket = 0, self._ends.above
        while bucket is not self._ends:
            assert bucket.keys
            assert bucket.uses > bucket.below.uses
            assert bucket.above.below is bucket
            assert all(self._rank[key] is bucket for key in bucket.keys)
            resident += len(bucket.keys)
            bucket = bucket.above
        assert resident == len(self._rank)

    def _place(self, key: Key, uses: int, below: _Rank[Key]) -> None:
        """Add `key` to the bucket for this access count, creating it after `below` if necessary."""
        bucket = below.above
        if bucket.uses != uses:
            bucket = _Rank(uses)
            bucket.below, bucket.above = below, below.above
            below.above.below = bucket
            below.above = bucket
        bucket.keys[key] = None
        self._rank[key] = bucket

    def _leave(self, key: Key, rank: _Rank[Key]) -> None:
        """Remove `key` from its bucket, and unlink the bucket if it becomes empty."""
        del rank.keys[key]
        if not rank.keys:
            rank.below.above, rank.above.below = rank.above, rank.below
