"""Remembers the values that one replica has refused although it had room. This module does no I/O."""

from __future__ import annotations

import math

import xxhash

from ...directory.key_hash_set import KeyHashSet

# A replica also refuses a sender that has yet to catch up on deletes, so each value gets one more attempt.
RETRY_S = 45.0
REFUSALS_MAX = 262_144  # Each takes 16 bytes. Beyond this, the replica counts as full.


class Refusals:
    """Keeps an entry that is outdated, expired or too large for a replica from being sent in every pass."""

    def __init__(self) -> None:
        self._once = KeyHashSet("Q")
        self._twice = KeyHashSet("Q")
        self._recent = KeyHashSet("Q")  # Those that wait for their second attempt.
        self.retry_at = math.inf
        """When to call `allow_retries`."""

    def __len__(self) -> int:
        return len(self._once)

    @property
    def is_full(self) -> bool:
        return len(self) >= REFUSALS_MAX

    def add(self, key: bytes, stamp: int, now: float) -> None:
        value = xxhash.xxh3_64_intdigest(key, stamp)
        if self._once.add(value):
            self._recent.add(value)
            self.retry_at = min(self.retry_at, now + RETRY_S)
        else:
            self._twice.add(value)

    def allow_retries(self) -> None:
        self._recent = KeyHashSet("Q")
        self.retry_at = math.inf

    def forbids(self, key: bytes, stamp: int) -> bool:
        value = xxhash.xxh3_64_intdigest(key, stamp)
        return value in self._recent or value in self._twice
