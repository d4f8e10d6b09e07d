"""Least frequently used (LFU) eviction."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic

from ..policy import NO_HINTS, EvictionHints, Key


class _Bucket(Generic[Key]):
    """A linked-list node that holds the keys with one access count, least recently used first."""

    __slots__ = ("above", "below", "keys", "uses")

    def __init__(self, accesses: int) -> None:
        self.uses = accesses
        self.keys: OrderedDict[Key, None] = OrderedDict()
        self.above: _Bucket[Key] = self
        self.below: _Bucket[Key] = self


class LFU(Generic[Key]):
    """Evicts the entry with the fewest accesses, using a linked list of frequency buckets.

    Operations take O(1) time.

    See K. Shah, A. Mitra, D. Matani, "An O(1) algorithm for implementing the LFU cache eviction scheme" (2010). Counts
    restart on readmission ("in-cache LFU"), and ties are broken by LRU.

    Counts never decay, so formerly popular entries outlast currently popular ones, and a new entry must get a hit
    before the next one arrives. LFU has the lowest hit ratio on the traces and is included only for reference.
    """

    def __init__(self) -> None:
        self._sentinel: _Bucket[Key] = _Bucket(0)  # The sentinel of the circular list never holds a key.
        self._buckets: dict[Key, _Bucket[Key]] = {}

    def __len__(self) -> int:
        return len(self._buckets)

    def __contains__(self, key: object) -> bool:
        return key in self._buckets

    def hit(self, key: Key) -> None:
        """Move `key` to the next frequency bucket."""
        bucket = self._buckets[key]
        self._add_to_bucket(key, bucket.uses + 1, bucket)
        self._remove_from_bucket(key, bucket)

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key` with an access count of 1."""
        self._add_to_bucket(key, 1, self._sentinel)

    def evict(self) -> Key:
        """Evict and return the least recently used key with the lowest access count."""
        bucket = self._sentinel.above
        key = next(iter(bucket.keys))
        del self._buckets[key]
        self._remove_from_bucket(key, bucket)
        return key

    def remove(self, key: Key) -> None:
        self._remove_from_bucket(key, self._buckets.pop(key))

    def resize(self, capacity: int) -> None:
        """Do nothing: the order does not depend on the capacity."""

    def check(self) -> None:
        """Assert that the buckets are ascending, nonempty and consistent with the index."""
        resident, bucket = 0, self._sentinel.above
        while bucket is not self._sentinel:
            assert bucket.keys
            assert bucket.uses > bucket.below.uses
            assert bucket.above.below is bucket
            assert all(self._buckets[key] is bucket for key in bucket.keys)
            resident += len(bucket.keys)
            bucket = bucket.above
        assert resident == len(self._buckets)

    def _add_to_bucket(self, key: Key, accesses: int, below: _Bucket[Key]) -> None:
        """Add `key` to the bucket for this access count, creating it after `below` if necessary."""
        bucket = below.above
        if bucket.uses != accesses:
            bucket = _Bucket(accesses)
            bucket.below, bucket.above = below, below.above
            below.above.below = bucket
            below.above = bucket
        bucket.keys[key] = None
        self._buckets[key] = bucket

    def _remove_from_bucket(self, key: Key, bucket: _Bucket[Key]) -> None:
        """Remove `key` from its bucket, and unlink the bucket if it becomes empty."""
        del bucket.keys[key]
        if not bucket.keys:
            bucket.below.above, bucket.above.below = bucket.above, bucket.below
