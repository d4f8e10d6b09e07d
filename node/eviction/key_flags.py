"""A compact, approximate set of keys. This module does no I/O."""

from __future__ import annotations

from array import array

from xxhash import xxh3_64_intdigest

WAYS = 8
SLOT_BYTES = 2


class KeyFlags:
    """Remembers about `slots` keys in two bytes each, as a set-associative table of fingerprints.

    A full bucket forgets its oldest key, and about one in 8,000 other keys is mistaken for one that was added.
    """

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self._buckets = max(1, slots // WAYS)
        self._table = array("H")  # Allocated at the first key, since a lone node with room never needs it.

    @classmethod
    def unpack(cls, packed: bytes) -> KeyFlags:
        """Return the set that `pack` has serialized. Any other length gives an empty set."""
        if len(packed) % (SLOT_BYTES * WAYS):
            return cls(0)
        flags = cls(len(packed) // SLOT_BYTES)
        flags._table.frombytes(packed)
        return flags

    def pack(self) -> bytes:
        return self._table.tobytes()

    @property
    def nbytes(self) -> int:
        return SLOT_BYTES * len(self._table)

    def add(self, key: bytes, seed: int = 0) -> bool:
        """Add `key`, and return whether it is new. Only the same `seed` finds it again."""
        if not self._table:
            self._table = array("H", [0]) * (WAYS * self._buckets)
        start, fingerprint = self._locate(key, seed)
        bucket = self._table[start : start + WAYS]
        if fingerprint in bucket:
            return False
        bucket.pop(bucket.index(0) if 0 in bucket else 0)
        bucket.append(fingerprint)
        self._table[start : start + WAYS] = bucket
        return True

    def take(self, key: bytes, seed: int = 0) -> bool:
        """Remove `key`, and return whether it was there."""
        if not self._table:
            return False
        start, fingerprint = self._locate(key, seed)
        bucket = self._table[start : start + WAYS]
        if fingerprint not in bucket:
            return False
        self._table[start + bucket.index(fingerprint)] = 0
        return True

    def _locate(self, key: bytes, seed: int) -> tuple[int, int]:
        rest, fingerprint = divmod(xxh3_64_intdigest(key, seed), 0xFFFF)
        return rest % self._buckets * WAYS, fingerprint + 1
