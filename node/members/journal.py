"""Maintains this node's key list and a versioned change log from which peers replicate it (`directory.py`).

A peer that is slightly behind receives a delta with the net change of each key. A peer that is far behind, or has no
replica, receives a snapshot. The upper bits of a version identify the boot, so versions from different boots cannot be
confused.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence

import xxhash

from ...protocol import fingerprints, messages
from ...protocol.datagrams import Changes
from ...protocol.messages import Keys
from .holdings import Holdings

_COUNT_BITS = 40
# Each log entry takes 5 bytes. A peer that has missed more changes receives a snapshot.
LOG_MAX = messages.CHANGES_MAX
# Dirty keys are checked in batches of up to this size. A key that is put repeatedly, or moves from memory to disk,
# produces no log entry.
TOUCHED_MAX = 1024
SENT_MAX = messages.CHANGES_BYTES_MAX // fingerprints.FINGERPRINT_BYTES
# The packed snapshot is reused until 1/16 of the list has changed. Sending a small delta afterward is cheaper than
# repacking 0.1 MB for each of 32 peers at startup.
_WHOLE_AGE_SHARE = 16


def boot_of(version: int) -> int:
    """Return the bits of `version` that identify the boot."""
    return version >> _COUNT_BITS


class Journal:
    """The fingerprints of the locally stored keys, with a log of recent changes."""

    def __init__(self, boot: str, is_held: Callable[[bytes], bool]) -> None:
        """Create an empty journal. `is_stored(key)` must return whether this node currently stores a packed key."""
        self._is_held = is_held
        self._touched: dict[bytes, None] = {}
        self._holdings = Holdings()
        self._boot = ((xxhash.xxh32_intdigest(boot.encode()) & 0x7FFFFE) | 1) << _COUNT_BITS
        self._count = 1  # Version 0 means that the list is unknown.
        self._log = array("I")
        self._added = bytearray()  # One flag per log entry: 1 if added, 0 if removed.
        self._whole: tuple[int, int, bytes] | None = None  # (change count, key count, packed fingerprints)

    def __len__(self) -> int:
        return len(self._holdings)

    def touch(self, key: bytes) -> None:
        """Mark `key` as possibly added or removed, so that the next `flush` checks it."""
        self._touched[key] = None
        if len(self._touched) >= TOUCHED_MAX:
            self.settle()

    def missed(self, key: bytes) -> None:
        """Recheck `key` if it is still listed although a peer's request for it missed."""
        if fingerprints.fingerprint(key) in self._holdings:
            self.touch(key)
            self.settle()  # The peer has dropped the key. Log the removal now so that a later put is logged too.

    def settle(self) -> int:
        """Log the additions and removals among the dirty keys, and return the current version."""
        if not self._touched:
            return self._boot + self._count
        dirty, self._touched = self._touched, {}
        for key in dirty:
            fingerprint = fingerprints.fingerprint(key)
            if not self._is_held(key):
                if self._holdings.discard(fingerprint):
                    self._note(fingerprint, 0)
            elif len(self._holdings) < messages.HOLDINGS_MAX and self._holdings.add(fingerprint):
                self._note(fingerprint, 1)
        return self._boot + self._count

    def changes(self, since: int) -> Changes | None:
        """Return the delta after version `since` for a datagram, or a snapshot if that version is unknown.

        Returns None if nothing has changed or the result does not fit in a datagram.
        """
        behind = self._behind(since)
        if behind == 0:
            return None
        if behind < 0 and len(self) <= SENT_MAX:
            return Changes(0, fingerprints.listed(self._holdings.fingerprints()), b"")
        if not 0 < behind <= SENT_MAX:
            return None
        added, removed = self._net(behind)
        return Changes(since, fingerprints.listed(added), fingerprints.listed(removed))

    def answer(self, has: int) -> tuple[Keys, bytes]:
        """Return the response and blob for a peer at `peer_version`: the smaller of a delta and a snapshot."""
        version = self.settle()
        behind = self._behind(has)
        if behind >= 0 and behind * fingerprints.FINGERPRINT_BYTES <= fingerprints.packed_bytes(len(self)):
            added, removed = self._net(behind)
            blob = fingerprints.listed(added) + fingerprints.listed(removed)
            return Keys(has, version, len(added), len(removed)), blob
        if self._whole is None or (self._count - self._whole[0]) * _WHOLE_AGE_SHARE > len(self):
            stored = self._holdings.fingerprints()
            self._whole = self._count, len(stored), fingerprints.pack(stored)
        count, keys, blob = self._whole
        return Keys(0, self._boot + count, keys, 0), blob

    def check(self) -> None:
        """Assert that the log is consistent with the key list."""
        self._holdings.check()
        assert len(self._log) == len(self._added) <= min(LOG_MAX, self._count - 1)
        for fingerprint, added in dict(zip(self._log, self._added, strict=True)).items():
            assert (fingerprint in self._holdings) is bool(added)

    def _behind(self, version: int) -> int:
        """Return the number of changes since `version`, or -1 if the log does not cover that version."""
        behind = self._boot + self._count - version
        return behind if 0 <= behind <= len(self._log) else -1

    def _net(self, behind: int) -> tuple[Sequence[int], Sequence[int]]:
        """Return the (added, removed) fingerprints of the last `count` log entries. Each key's last change wins."""
        start = len(self._log) - behind
        if self._added.find(0, start) < 0:  # Without removals there can be no duplicates.
            return self._log[start:], ()
        last = dict(zip(self._log[start:], self._added[start:], strict=True))
        return [fp for fp, added in last.items() if added], [fp for fp, added in last.items() if not added]

    def _note(self, fingerprint: int, added: int) -> None:
        """Append a change to the log, first dropping the older half if the log is full."""
        if len(self._log) >= LOG_MAX:
            del self._log[: LOG_MAX // 2], self._added[: LOG_MAX // 2]
        self._log.append(fingerprint)
        self._added.append(added)
        self._count += 1
