"""Keeps the table of each feature library on disk, so that a restart need not download the packs' indexes again.

A pack is named after the digest of its index, so a saved row is right for as long as the store lists that pack. Each
file is named after its encoder, and is little-endian:

    magic "ECT1"   packs u32   xxh3 of the rest u64
    for each pack: its digest 32, entries u32
    the rows of the `PackTable`
"""

from __future__ import annotations

import logging
import os
import struct
from contextlib import suppress
from pathlib import Path

import numpy as np
import xxhash

from ....common.atomic_write import replacing
from ....common.files import load_small_file
from ....common.objectstore import names
from ....common.objectstore.pack_table import ROW, PackTable

_MAGIC = b"ECT1"
_HEADER = struct.Struct("<4sIQ")
_PACK = struct.Struct("<32sI")

_log = logging.getLogger(__name__)


class TableFiles:
    """The saved tables in one directory. Its methods block, must not run concurrently, and never raise `OSError`."""

    def __init__(self, directory: Path, bytes_max: int) -> None:
        """Beyond `bytes_max` in total, the files that were used least recently are deleted."""
        self._directory = directory
        self._bytes_max = bytes_max

    def load(self, encoder: bytes) -> PackTable:
        """Return the saved table of `encoder`, or an empty one if its file is missing or damaged."""
        path = self._directory / encoder.hex()
        try:
            size = path.lstat().st_size
        except OSError:
            return PackTable()
        with suppress(OSError):
            os.utime(path, follow_symlinks=False)
        return load_small_file(path, min(size, self._bytes_max), lambda data: _parse(data, encoder)) or PackTable()

    def save(self, encoder: bytes, table: PackTable) -> None:
        """Replace the saved table of `encoder`, or delete it if `table` is empty."""
        path = self._directory / encoder.hex()
        if not table.packs:
            with suppress(OSError):
                path.unlink()
            return
        packs = b"".join(_PACK.pack(names.parse_trailing_digest(name), count) for name, count in table.packs.items())
        checksum = xxhash.xxh3_64(packs)
        checksum.update(table.rows.data)
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            with replacing(path, temporary=self._directory / "table.tmp") as file:
                file.write(_HEADER.pack(_MAGIC, len(table.packs), checksum.intdigest()) + packs)
                file.write(table.rows.data)
            self._make_room_for(path)
        except OSError as error:
            _log.warning("Cannot save the table of a feature library, so a restart will download it again: %s", error)

    def _make_room_for(self, saved: Path) -> None:
        total_bytes = saved.lstat().st_size
        others = set(self._directory.iterdir()) - {saved}
        for path in sorted(others, key=lambda path: path.lstat().st_mtime, reverse=True):
            total_bytes += path.lstat().st_size
            if total_bytes > self._bytes_max:
                path.unlink()


def _parse(data: bytes, encoder: bytes) -> PackTable:
    """Wrap the content of a file without copying its rows. Raises `ValueError` if it is damaged."""
    try:
        magic, count, checksum = _HEADER.unpack_from(data)
        if magic != _MAGIC or checksum != xxhash.xxh3_64_intdigest(memoryview(data)[_HEADER.size :]):
            raise ValueError("it does not match its checksum")
        rows_at = _HEADER.size + count * _PACK.size
        rows = np.frombuffer(data, ROW, offset=rows_at)
        packs = list(_PACK.iter_unpack(data[_HEADER.size : rows_at]))
    except struct.error:
        raise ValueError("it is truncated") from None
    if sum(entries for _, entries in packs) != len(rows):
        raise ValueError("its rows do not match its packs")
    return PackTable([(names.pack_name(encoder, digest), entries) for digest, entries in packs], rows)
