"""A compact set of key hashes."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

# On average. An insertion takes 0.7 µs with 1,000 keys and 1.2 µs with 16,000.
SHARD_KEYS_MAX = 16_384
_SEARCHED_TOGETHER_MIN = 16  # Per shard.


class KeyHashSet:
    """A set of uniform hashes of 4 or 8 bytes, stored in sorted arrays for binary search.

    The upper bits of a hash select its array, or *shard*. The shards are split as the set grows, so that no change
    copies millions of keys.
    """

    __slots__ = ("_count", "_shards", "_shift")

    def __init__(self, typecode: Literal["I", "Q"] = "I") -> None:
        self.replace(array(typecode))

    def __len__(self) -> int:
        return self._count

    def __contains__(self, key_hash: int) -> bool:
        shard = self._shards[key_hash >> self._shift]
        index = bisect_left(shard, key_hash)
        return index < len(shard) and shard[index] == key_hash

    @property
    def nbytes(self) -> int:
        return self._count * self._shards[0].itemsize

    def contains_any(self, key_hashes: Sequence[int]) -> bool:
        """Return whether any of `key_hashes` is in the set, at a fraction of the cost of testing each."""
        if len(key_hashes) < _SEARCHED_TOGETHER_MIN * len(self._shards):
            return any(map(self.__contains__, key_hashes))
        wanted = np.sort(np.array(key_hashes, self._shards[0].typecode))
        return len(self.select_missing(wanted)) < len(wanted)

    def has_prefix(self, prefix: int, low_bits: int) -> bool:
        """Return whether some hash consists of `prefix` and `low_bits` further bits."""
        shard = self._shards[prefix << low_bits >> self._shift]
        index = bisect_left(shard, prefix << low_bits)
        return index < len(shard) and shard[index] >> low_bits == prefix

    def select_missing(self, prefixes: NDArray[Any], low_bits: int = 0) -> NDArray[Any]:
        """Return those of the sorted `prefixes` for which `has_prefix` is false."""
        if not len(prefixes):
            return prefixes
        shift, missing = self._shift - low_bits, []
        numbers = np.arange(int(prefixes[0]) >> shift, (int(prefixes[-1]) >> shift) + 1, dtype=np.int64)
        for number, wanted in zip(
            numbers, np.split(prefixes, prefixes.searchsorted(numbers[1:] << shift)), strict=True
        ):
            held = np.asarray(self._shards[number])
            if len(held):
                lowest = wanted.astype(held.dtype) << low_bits
                missing.append(wanted[held.take(held.searchsorted(lowest), mode="clip") >> low_bits != wanted])
            else:
                missing.append(wanted)
        return np.concatenate(missing)

    def select_range(self, start: int, stop: int, low_bits: int = 0) -> NDArray[np.uint32]:
        """Return the distinct prefixes from `start` up to `stop` for which `has_prefix` is true, in order."""
        shift = self._shift - low_bits
        parts = []
        for shard in self._shards[start >> shift : ((stop - 1) >> shift) + 1]:
            first = bisect_left(shard, start << low_bits)
            parts.append(np.asarray(shard[first : bisect_left(shard, stop << low_bits)]))
        prefixes = (np.concatenate(parts) >> low_bits).astype(np.int64)
        return np.asarray(prefixes[np.diff(prefixes, prepend=-1) > 0], np.uint32)

    def add(self, key_hash: int) -> bool:
        """Add `key_hash` and return whether it was new."""
        return self.update((key_hash,), ()) > 0

    def discard(self, key_hash: int) -> bool:
        """Remove `key_hash` and return whether it was present."""
        return self.update((), (key_hash,)) < 0

    def update(self, added: Sequence[int], removed: Sequence[int]) -> int:
        """Apply the additions, then the removals, and return the net change in size."""
        shards, shift, change = self._shards, self._shift, 0
        for key_hash in added:
            shard = shards[key_hash >> shift]
            index = bisect_left(shard, key_hash)
            if index == len(shard) or shard[index] != key_hash:
                shard.insert(index, key_hash)
                change += 1
        for key_hash in removed:
            shard = shards[key_hash >> shift]
            index = bisect_left(shard, key_hash)
            if index < len(shard) and shard[index] == key_hash:
                del shard[index]
                change -= 1
        self._count += change
        self._split_if_needed()
        return change

    def replace(self, key_hashes: array[int]) -> None:
        """Replace the contents with `key_hashes`, which must be sorted and unique. The set may keep the array."""
        self._shards = [key_hashes]
        self._shift: int = 8 * key_hashes.itemsize
        self._count: int = len(key_hashes)
        self._split_if_needed()

    def scan(self) -> Iterator[NDArray[Any]]:
        """Yield a copy of each shard in order. The set must not change meanwhile."""
        return map(np.array, self._shards)

    def key_hashes(self) -> array[int]:
        """Return a copy of all key hashes in sorted order."""
        return array(self._shards[0].typecode, b"".join(self._shards))

    def check(self) -> None:
        """Assert the internal invariants."""
        assert self._count == sum(map(len, self._shards)) <= SHARD_KEYS_MAX * len(self._shards)
        for number, shard in enumerate(self._shards):
            assert not shard or shard[0] >> self._shift == shard[-1] >> self._shift == number

    def _split_if_needed(self) -> None:
        if self._count <= SHARD_KEYS_MAX * len(self._shards):
            return
        bits = ((self._count - 1) // (SHARD_KEYS_MAX * len(self._shards))).bit_length()
        whole, self._shards = self._shards, []
        self._shift -= bits
        while whole:
            shard, first = whole.pop(0), len(self._shards)
            bounds = [bisect_left(shard, (first + part) << self._shift) for part in range(2**bits + 1)]
            self._shards += [shard[start:end] for start, end in pairwise(bounds)]
