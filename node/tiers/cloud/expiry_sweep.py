"""Selects the objects that a sweep for `--max-age` must read, from their modification times. This module does no I/O.

An object is written after its entry was created, so it is due once its modification time passes the limit. Its header
then decides. Each sweep starts where the last one ended, so an object without an age is read only once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from ....common.objectstore.base import ListedObject

# If an object was modified further in the future, the clocks disagree, and only its header can tell its age.
SKEW_S_MAX = 900.0


class SweepMark(NamedTuple):
    """Where a completed sweep ended."""

    until_s: float = -1.0
    """Every object modified up to this time, by the store's clock, has been deleted or has no age."""
    kept: int = 0
    """The number of such objects that were left."""


class ExpirySweep:
    """One pass over a listing. It reads the objects that were modified after `start` and up to `due_s`."""

    def __init__(self, start: SweepMark, due_s: float, now_s: float, is_expired: Callable[[int], bool]) -> None:
        self._future_s = now_s + SKEW_S_MAX
        self._start = start
        self._due_s = due_s
        self._is_expired = is_expired
        self._skipped = 0
        self._kept = 0
        self._last_s = start.until_s
        self._has_unexpired = False

    def select(self, listed: ListedObject) -> bool:
        """Return whether to read the header of an object and pass it to `judge`."""
        if listed.modified_s <= self._start.until_s:
            self._skipped += 1
            return False
        return not self._due_s < listed.modified_s <= self._future_s

    def judge(self, listed: ListedObject, created_s: int | None) -> bool:
        """Return whether to delete an object. `created_s` is 0 if it has no age, and None if it is archived."""
        if listed.modified_s > self._due_s:
            return bool(created_s and self._is_expired(created_s))
        self._last_s = max(self._last_s, listed.modified_s)
        if created_s == 0:
            self._kept += 1
            return False
        is_expired = created_s is None or self._is_expired(created_s)
        self._has_unexpired |= not is_expired
        return is_expired

    @property
    def has_skipped_too_many(self) -> bool:
        """Whether objects have appeared behind `start`, because they were restored or the store's clock went back."""
        return self._skipped > self._start.kept

    @property
    def end(self) -> SweepMark:
        """The start of the next sweep. An object that was due but had not expired must be read again."""
        if self._has_unexpired:
            return SweepMark(self._start.until_s, self._skipped)
        return SweepMark(self._last_s, self._skipped + self._kept)
