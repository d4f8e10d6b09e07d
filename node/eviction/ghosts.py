"""A compact table of statistics about evicted entries, indexed by key digest."""

from __future__ import annotations

from array import array

import numpy as np
import numpy.typing as npt

WAYS = 4
_SETS_MIN = 8
_TAG_MASK = (1 << 22) - 1


class GhostTable:
    """A four-way set-associative table of recent ghosts. Operations take O(1) time.

    A key's digest selects a set, and a 22-bit tag identifies the ghost within it. Each set is a FIFO ring, so the
    fourth later insertion into the set replaces a ghost. Its lifetime in insertions is thus the table size, give or
    take half. One lookup in a million matches the wrong ghost, which only affects an eviction decision.

    Each ghost takes 4 bytes plus its columns, a tenth of what a dictionary would need. Columns are arrays that the
    caller accesses at the rows returned by `find` and `put`.

    The design follows J. Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023, section 4.2.
    """

    __slots__ = ("_columns", "_rings", "_tags", "sets")

    def __init__(self, *columns: array[int] | array[float]) -> None:
        self._columns = columns
        self._tags = array("I")
        self._rings = bytearray()  # The next way to overwrite in each set.
        self.sets = 0

    def __len__(self) -> int:
        return WAYS * self.sets

    def reserve(self, ghosts: float) -> None:
        """Size the table for about `ghosts` rows. Later calls grow it by doubling and preserve its contents."""
        if not self.sets:
            self.sets = max(_SETS_MIN, round(ghosts / WAYS))
            self._rings = bytearray(self.sets)
            for column in (self._tags, *self._columns):
                column.frombytes(bytes(column.itemsize * WAYS * self.sets))
        while WAYS * self.sets * 1.5 < ghosts:
            # Each set becomes two with the same ghosts; later lookups use one of them.
            self.sets *= 2
            self._rings *= 2
            for column in (self._tags, *self._columns):
                column.frombytes(column.tobytes())

    def find(self, digest: int) -> int:
        """Return the row of the ghost with this key digest, or -1 if there is none. Call `reserve` first."""
        first = (digest >> 32) % self.sets << 2
        ways = self._tags[first : first + WAYS]
        tag = digest & _TAG_MASK or 1
        return first + ways.index(tag) if tag in ways else -1

    def put(self, digest: int) -> int:
        """Replace the oldest ghost in the digest's set and return the row to fill in. Call `reserve` first."""
        set_index = (digest >> 32) % self.sets
        rings = self._rings
        way = rings[set_index]
        rings[set_index] = way + 1 & 3
        row = set_index << 2 | way
        self._tags[row] = digest & _TAG_MASK or 1
        return row

    def find_many(self, digests: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Return the row for each digest, or -1 where there is no ghost."""
        firsts = (digests >> np.uint64(32)).astype(np.int64) % self.sets * WAYS
        ways = firsts[:, None] + np.arange(WAYS)  # (digests, 4)
        is_tag = np.frombuffer(self._tags, np.uint32)[ways] == _tags_of(digests)[:, None]
        return np.where(is_tag.any(axis=1), firsts + is_tag.argmax(axis=1), -1)

    def put_many(self, digests: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Insert ghosts in order and return their rows. If more than four map to a set, the last four remain."""
        sets = (digests >> np.uint64(32)).astype(np.int64) % self.sets
        order = np.argsort(sets, kind="stable")
        ordered = sets[order]
        is_first = np.ones(len(sets), np.bool_)
        is_first[1:] = ordered[1:] != ordered[:-1]
        firsts = np.flatnonzero(is_first)
        turns = np.empty(len(sets), np.int64)  # The number of earlier insertions into the same set.
        turns[order] = np.arange(len(sets)) - np.repeat(firsts, np.diff(firsts, append=len(sets)))
        rings = np.frombuffer(self._rings, np.uint8)
        ways = (rings[sets] + turns) % WAYS
        rings[sets] = (ways + 1) % WAYS
        rows = sets * WAYS + ways
        np.frombuffer(self._tags, np.uint32)[rows] = _tags_of(digests)
        return rows

    def remove(self, row: int) -> None:
        """Delete the ghost in `row`."""
        self._tags[row] = 0

    def check(self) -> None:
        """Assert that all arrays have the right length."""
        assert len(self._rings) == self.sets
        assert max(self._rings, default=0) < WAYS
        assert all(len(column) == len(self) for column in (self._tags, *self._columns))


def _tags_of(digests: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint32]:
    """Return the nonzero 22-bit tag of each digest."""
    tags: npt.NDArray[np.uint32] = np.maximum(digests & np.uint64(_TAG_MASK), np.uint64(1)).astype(np.uint32)
    return tags
