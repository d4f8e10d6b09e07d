"""One sorted table of the entries in all of an encoder's packs, so that a lookup is a single binary search.

A row has 16 bytes of the digest, whereas tombstones and the check of a payload use the whole key. A thread builds each
new table while the old one serves, so one table briefly exists twice.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from .pack import PackIndex

# A reader still compares the whole key in the payload, so a shared prefix could only cause a miss.
PREFIX_BYTES = 16
ROW = np.dtype([("prefix", f"S{PREFIX_BYTES}"), ("pack", "<u4"), ("start", "<u4"), ("length", "<u4")])

_ROW_STRUCT = struct.Struct(f"<{PREFIX_BYTES}sIII")
# numpy sorts and copies strings without the GIL, which it holds for structured rows.
_ROW_STRING = np.dtype(f"S{ROW.itemsize}")


class PackLocation(NamedTuple):
    """The byte range of a payload within a pack."""

    pack: str
    start: int
    end: int


class PackTable:
    """Maps image digests to their locations. It never changes, so a thread can build its successor while it serves."""

    def __init__(self, packs: Sequence[tuple[str, int]] = (), rows: NDArray[Any] | None = None) -> None:
        """`packs` has the name and the number of entries of each pack. The sorted `rows` refer to them by position."""
        self.packs: Mapping[str, int] = dict(packs)
        self.rows = np.empty(0, _ROW_STRING) if rows is None else rows.view(_ROW_STRING)
        self._names = list(self.packs)

    def __len__(self) -> int:
        return len(self.rows)

    def find(self, digest: bytes) -> list[PackLocation]:
        """Return every location of an image's payload. Concurrent builds may have stored it more than once."""
        wanted = digest[:PREFIX_BYTES]
        first = int(self.rows.searchsorted(np.array(wanted, _ROW_STRING)))
        locations = []
        for row in range(first, len(self.rows)):
            prefix, pack, start, length = _ROW_STRUCT.unpack_from(self.rows.data, row * ROW.itemsize)
            if prefix != wanted:
                break
            locations.append(PackLocation(self._names[pack], start, start + length))
        return locations

    def with_packs(self, indexes: Mapping[str, PackIndex]) -> PackTable:
        """Return a table that also has the packs in `indexes`, none of which may be in this one."""
        packs = list(self.packs.items())
        rows = np.empty(len(self) + sum(map(len, indexes.values())), _ROW_STRING)
        end = len(self)
        rows[:end] = self.rows
        for name, index in indexes.items():
            added = rows[end : end + len(index)].view(ROW)
            added["prefix"] = index.entries["digest"]
            added["pack"] = len(packs)
            added["start"] = index.entries["start"]
            added["length"] = index.entries["length"]
            packs.append((name, len(index)))
            end += len(index)
        rows.sort(kind="stable")  # Timsort only has to merge the sorted runs.
        return PackTable(packs, rows)

    def without_packs(self, dropped: Container[str]) -> PackTable:
        """Return a table of the other packs."""
        is_kept = np.array([name not in dropped for name in self.packs], bool)
        if is_kept.all():
            return self
        rows = self.rows[is_kept[self.rows.view(ROW)["pack"]]].view(ROW)
        positions = (np.cumsum(is_kept) - 1).astype(np.uint32)
        rows["pack"] = positions[rows["pack"]]
        return PackTable([(name, entries) for name, entries in self.packs.items() if name not in dropped], rows)

    def truncated(self, entries_max: int) -> PackTable:
        """Return a table of as many of the first packs as have at most `entries_max` entries together."""
        kept = int(np.searchsorted(np.cumsum(list(self.packs.values())), entries_max, side="right"))
        return self.without_packs(set(self._names[kept:]))
