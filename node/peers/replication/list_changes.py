"""Narrows a repair down to what has changed in the key lists since they were compared. This module does no I/O.

On one ring, a replica can come to lack a key in only two ways: this node lists a new key, or the replica unlists one.
Both are recorded here as *dirty keys*. If they do not fit, every key is compared instead, which only delays a repair.
"""

from __future__ import annotations

import math
from collections.abc import Collection

HINTS_MAX = 16_384  # For each kind.
# Comparing a key takes about 10 µs on a 2 GHz Xeon. The pause after reading all keys grows with their number, and is
# much longer if no entry seems to be short of copies.
URGENT_PAUSE_S_PER_ENTRY = 60e-6
ROUTINE_PAUSE_S_PER_ENTRY = 0.005


class ListChanges:
    """The keys and key hashes that the next passes must compare."""

    def __init__(self, hints_max: int) -> None:
        self.hints_max = hints_max
        self.new_keys: dict[bytes, None] = {}
        """These skip one pass, because their replicas may be receiving them or may not have listed them yet."""
        self.lost_hints = 0
        self._due_keys: dict[bytes, None] = {}
        self._key_hashes: set[int] = set()
        self._needs_all = False
        self._pause_s_per_entry = math.inf
        self._scanned_at = -math.inf

    @property
    def has_keys(self) -> bool:
        return bool(self.new_keys or self._due_keys)

    @property
    def needs_scan(self) -> bool:
        return self._needs_all or bool(self._key_hashes)

    def add_key(self, key: bytes) -> None:
        if len(self.new_keys) < self.hints_max:
            self.new_keys[key] = None
        else:
            self.lost_hints += 1
            self.add_all()

    def repeat_key(self, key: bytes) -> None:
        """Compare `key` again in the very next pass."""
        if len(self._due_keys) < 2 * self.hints_max:
            self._due_keys[key] = None
        else:
            self.lost_hints += 1
            self.add_all()

    def add_key_hashes(self, key_hashes: Collection[int], *, is_urgent: bool) -> None:
        """Request a scan for the keys with these `key_hashes`."""
        if len(self._key_hashes) + len(key_hashes) > self.hints_max:
            self.add_all(is_urgent=is_urgent)
        elif key_hashes:
            self._key_hashes.update(key_hashes)
            self._shorten_pause(is_urgent)

    def add_all(self, *, is_urgent: bool = True) -> None:
        self._needs_all = True
        self._shorten_pause(is_urgent)

    def _shorten_pause(self, is_urgent: bool) -> None:
        pause_s = URGENT_PAUSE_S_PER_ENTRY if is_urgent else ROUTINE_PAUSE_S_PER_ENTRY
        self._pause_s_per_entry = min(self._pause_s_per_entry, pause_s)

    def take_keys(self) -> dict[bytes, None]:
        """Return the keys for this pass."""
        due = self._due_keys
        self._due_keys = self.new_keys
        self.new_keys = {}
        return due

    def is_pending(self, key: bytes) -> bool:
        """Return whether a later pass will get `key` from `take_keys`."""
        return key in self._due_keys or key in self.new_keys

    def is_scan_due(self, now: float, entries: int) -> bool:
        return self.needs_scan and now >= self._scanned_at + self._pause_s_per_entry * entries

    def take_scan(self, now: float) -> set[int] | None:
        """Return the key hashes to look for, or None if all keys must be compared."""
        key_hashes = None if self._needs_all else self._key_hashes
        self._key_hashes = set()
        self._needs_all = False
        self._pause_s_per_entry = math.inf
        self._scanned_at = now
        return key_hashes
