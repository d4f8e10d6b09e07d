"""Lists the keys that this node holds, with a numbered log of changes for the other members. Pure.

The others keep copies of the list (`directory.py`), each as of some version. A member that is not far behind gets the
changes since its version, without keys that came and went again. One that is far behind, or has no copy, gets the whole
list.

A version names the boot in its upper bits, so that no member confuses the 100th change of two boots.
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
# Changes in the log, 5 bytes each. A member that missed more gets the whole list.
LOG_MAX = messages.CHANGES_MAX
# Touched keys are checked together, at the latest when there are so many: a key that is put repeatedly, or moves from
# memory to disk, has not changed.
TOUCHED_MAX = 1024
SENT_MAX = messages.CHANGES_BYTES_MAX // fingerprints.FINGERPRINT_BYTES  # in one datagram
# The packed whole list is reused until this share of it has changed: sending a few changes later costs less than
# packing 0.1 MB again for each of 32 nodes after a start.
_WHOLE_AGE_SHARE = 16


def boot_of(version: int) -> int:
    """The part of `version` that names the boot."""
    return version >> _COUNT_BITS


class Journal:
    """The list of this node's keys, and its latest changes."""

    def __init__(self, boot: str, is_held: Callable[[bytes], bool]) -> None:
        """`is_held(key)`: whether this node holds a packed key now."""
        self._is_held = is_held
        self._touched: dict[bytes, None] = {}
        self._holdings = Holdings()
        self._boot = ((xxhash.xxh32_intdigest(boot.encode()) & 0x7FFFFE) | 1) << _COUNT_BITS
        self._count = 1  # version 0 means no list
        self._log = array("I")
        self._added = bytearray()  # for each entry of the log: 1 added, 0 removed
        self._whole: tuple[int, int, bytes] | None = None  # count, number of keys, code

    def __len__(self) -> int:
        return len(self._holdings)

    def touch(self, key: bytes) -> None:
        """`key` may have come or gone: check it at the next `settle`."""
        self._touched[key] = None
        if len(self._touched) >= TOUCHED_MAX:
            self.settle()

    def missed(self, key: bytes) -> None:
        """A peer asked for `key` in vain. If this node's list still has it, note that it is gone."""
        if fingerprints.fingerprint(key) in self._holdings:
            self.touch(key)
            self.settle()  # at once: the peer has crossed it off, and must hear if it comes back

    def settle(self) -> int:
        """Log the changes of touched keys; returns the list's version now."""
        if not self._touched:
            return self._boot + self._count
        touched, self._touched = self._touched, {}
        for key in touched:
            fingerprint = fingerprints.fingerprint(key)
            if not self._is_held(key):
                if self._holdings.discard(fingerprint):
                    self._note(fingerprint, 0)
            elif len(self._holdings) < messages.HOLDINGS_MAX and self._holdings.add(fingerprint):
                self._note(fingerprint, 1)
        return self._boot + self._count

    def changes(self, since: int) -> Changes | None:
        """The changes since that version, or the whole list if the version is unknown, for a datagram.

        None if nothing has changed or they do not fit.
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
        """The answer to a member with version `has`: the changes since, or the whole list, whichever is shorter."""
        version = self.settle()
        behind = self._behind(has)
        if behind >= 0 and behind * fingerprints.FINGERPRINT_BYTES <= fingerprints.packed_bytes(len(self)):
            added, removed = self._net(behind)
            blob = fingerprints.listed(added) + fingerprints.listed(removed)
            return Keys(has, version, len(added), len(removed)), blob
        if self._whole is None or (self._count - self._whole[0]) * _WHOLE_AGE_SHARE > len(self):
            held = self._holdings.fingerprints()
            self._whole = self._count, len(held), fingerprints.pack(held)
        count, keys, blob = self._whole
        return Keys(0, self._boot + count, keys, 0), blob

    def check(self) -> None:
        """Assert that the log agrees with the list."""
        self._holdings.check()
        assert len(self._log) == len(self._added) <= min(LOG_MAX, self._count - 1)
        for fingerprint, added in dict(zip(self._log, self._added, strict=True)).items():
            assert (fingerprint in self._holdings) is bool(added)

    def _behind(self, version: int) -> int:
        """How many changes ago the list had `version`; -1 if unknown."""
        behind = self._boot + self._count - version
        return behind if 0 <= behind <= len(self._log) else -1

    def _net(self, behind: int) -> tuple[Sequence[int], Sequence[int]]:
        start = len(self._log) - behind
        if self._added.find(0, start) < 0:  # nothing was removed, so nothing was added twice
            return self._log[start:], ()
        last = dict(zip(self._log[start:], self._added[start:], strict=True))
        return [fp for fp, added in last.items() if added], [fp for fp, added in last.items() if not added]

    def _note(self, fingerprint: int, added: int) -> None:
        if len(self._log) >= LOG_MAX:
            del self._log[: LOG_MAX // 2], self._added[: LOG_MAX // 2]
        self._log.append(fingerprint)
        self._added.append(added)
        self._count += 1
