"""Segments as files: make, load, write, read, erase. Calls block; read from any thread, all else on one.

A segment file is `segment-` and eight hexadecimal digits: a page with its number and slot size, then the slots. An
unreadable one is set aside as `segment.corrupt`, one such file at most.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import re
import struct
from collections.abc import Container, Iterable, Iterator, Sequence
from typing import NamedTuple

import xxhash

from ....protocol.payload import LABEL_BYTES, Label, read_label
from .files import Directory, File
from .history import USE_BYTES_MAX, USES_MAX, unpack_history
from .records import ERASED, HEADER_BYTES, Header, data_of, header_of, read_header
from .slots import SEGMENT_HEADER_BYTES, SLOT_BYTES_MIN, Place, Segment

_HEADER = struct.Struct("<8sIIQ")
_CHECKSUM = struct.Struct("<Q")
_MAGIC = b"ECSEG001"
_NAME = re.compile(r"segment-([0-9a-f]{8})", re.ASCII)
_CORRUPT = "segment.corrupt"
_PROBE = "probe"
_HISTORY, _NEW_HISTORY = "history", "history.new"
# Records below a page share pages, so read those segments whole; of others read only the pages with headers.
_SCAN_WHOLE_SLOT_BYTES_MAX = 8192
_SCANNED_BYTES = HEADER_BYTES + LABEL_BYTES
_EMPTY = bytes(_SCANNED_BYTES)
_ZERO_CHUNK_BYTES = 1024 * 1024

_log = logging.getLogger(__name__)


class Write(NamedTuple):
    """A record to write."""

    place: Place
    sequence: int
    key: bytes
    data: memoryview


class Loaded(NamedTuple):
    """A valid header found in a slot."""

    place: Place
    header: Header
    label: Label


class SegmentFiles:
    """The segment files of one directory."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._open: dict[int, tuple[Segment, File]] = {}
        self.written_bytes = 0
        """Bytes given to the file system: headers, features, their moves and the history."""

    # -- start --------------------------------------------------------------------------------------------------

    def load(self, capacity_bytes: int) -> tuple[list[Segment], list[Loaded], list[Place]]:
        """Open the newest segments that fit, and delete the rest.

        Returns the segments, their records, and the free slots that still contain data.
        """
        found: list[Loaded] = []
        remnants: list[Place] = []
        held_bytes = self.set_aside_bytes()
        for name in reversed(self._directory.names()):
            match = _NAME.fullmatch(name)
            if match is None:
                if name == _PROBE:
                    self._directory.remove(name)
                continue
            try:
                segment, file = self._opened(name, int(match[1], 16))
                slots = list(_scan(segment, file))
            except (OSError, ValueError) as error:
                if isinstance(error, OSError) and error.errno != errno.EIO:
                    raise  # no permission or no descriptors: the file may be fine
                self._set_aside(name, error)
                continue
            if held_bytes + segment.nbytes > capacity_bytes:  # the capacity was larger then
                self._directory.remove(name)
                continue
            held_bytes += segment.nbytes
            self._open[segment.number] = segment, file
            found.extend(slot for slot in slots if isinstance(slot, Loaded))
            remnants.extend(slot for slot in slots if isinstance(slot, Place))
        return [segment for segment, _ in self._open.values()], found, remnants

    def set_aside_bytes(self) -> int:
        """The size of the file that was set aside."""
        try:
            return self._directory.size(_CORRUPT)
        except FileNotFoundError:
            return 0

    def _opened(self, name: str, number: int) -> tuple[Segment, File]:
        file = self._directory.open(name)
        page = file.read(_HEADER.size + _CHECKSUM.size, 0)
        if len(page) < _HEADER.size + _CHECKSUM.size:
            raise ValueError(f"{file.nbytes} bytes")
        magic, header_number, slot_bytes, nbytes = _HEADER.unpack_from(page)
        (checksum,) = _CHECKSUM.unpack_from(page, _HEADER.size)
        if magic != _MAGIC or xxhash.xxh3_64_intdigest(page[: _HEADER.size]) != checksum or header_number != number:
            raise ValueError("its header is not that of such a segment")
        if nbytes != file.nbytes or slot_bytes < SLOT_BYTES_MIN:
            raise ValueError(f"{file.nbytes} bytes, {nbytes} expected")
        return Segment(number, slot_bytes, nbytes), file

    def _set_aside(self, name: str, why: Exception) -> None:
        try:
            self._directory.rename(name, _CORRUPT)
        except OSError as error:
            _log.warning("%s cannot be used (%s), nor set aside (%s)", name, why, error)
        else:
            _log.warning("%s cannot be used (%s): set aside as %s", name, why, _CORRUPT)

    # -- the access history -------------------------------------------------------------------------------------

    def load_history(self) -> list[int]:
        """The uses saved by `save_history`; empty if there are none, or if they are unreadable."""
        try:
            if (nbytes := self._directory.size(_HISTORY)) > USES_MAX * USE_BYTES_MAX:
                raise ValueError(f"{nbytes} bytes, at most {USES_MAX * USE_BYTES_MAX}")
            return unpack_history(self._directory.open(_HISTORY).read(nbytes, 0))
        except FileNotFoundError:
            return []
        except (OSError, ValueError) as error:
            _log.warning("the access history cannot be used (%s): evictions start without it", error)
            return []

    def save_history(self, packed: bytes) -> None:
        """Save the access history; a power cut leaves the old or the new one. OSError."""
        with contextlib.suppress(FileNotFoundError):
            self._directory.remove(_NEW_HISTORY)
        file = self._directory.create(_NEW_HISTORY, len(packed))
        self._write(file, [packed], 0)
        file.sync()
        self._directory.rename(_NEW_HISTORY, _HISTORY)
        self._directory.sync()

    # -- segments -----------------------------------------------------------------------------------------------

    def create(self, segment: Segment) -> None:
        """Make the file of a new segment; a power cut leaves it whole, or never written to. OSError."""
        name = _name(segment.number)
        file = self._directory.create(name, segment.nbytes)
        try:
            fields = _HEADER.pack(_MAGIC, segment.number, segment.slot_bytes, segment.nbytes)
            self._write(file, [fields + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(fields))], 0)
            file.sync()
            self._directory.sync()
        except OSError:
            self._directory.remove(name)
            raise
        self._open[segment.number] = segment, file

    def delete(self, number: int) -> None:
        """Delete a segment whose records have moved. OSError: it may still be used."""
        with contextlib.suppress(FileNotFoundError):  # somebody has deleted it
            self._directory.remove(_name(number))
        self._directory.sync()  # else it could return after a power cut, with entries removed since
        del self._open[number]

    def probe(self, nbytes: int) -> None:
        """Check that a file of `nbytes` can be made, written and synced now; OSError if not."""
        file = self._directory.create(_PROBE, nbytes)
        try:
            self._write(file, [ERASED], 0)
            file.sync()
        finally:
            self._directory.remove(_PROBE)

    # -- records ------------------------------------------------------------------------------------------------

    def write(self, writes: Iterable[Write], erase: Iterable[Place], reused: Container[Place] = ()) -> None:
        """Write records to their slots, then wipe the headers in `erase`. Raises OSError.

        Records in `reused` slots are padded with zeros, since the previous record may have been longer.
        """
        for place, sequence, key, data in writes:
            segment, file = self._open[place.segment]
            padding = [bytes(segment.slot_bytes - HEADER_BYTES - len(data))] if place in reused else []
            self._write(file, [header_of(key, sequence, data), data, *padding], segment.offset(place.slot))
        for place in erase:
            if (known := self._open.get(place.segment)) is not None:
                segment, file = known
                self._write(file, [ERASED], segment.offset(place.slot))

    def zero(self, places: Iterable[Place]) -> None:
        """Overwrite whole slots, from back to front so that `load` notices an interrupted run. Raises OSError."""
        for place in places:
            segment, file = self._open[place.segment]
            for at in reversed(range(0, segment.slot_bytes, _ZERO_CHUNK_BYTES)):
                zeros = bytes(min(_ZERO_CHUNK_BYTES, segment.slot_bytes - at))
                self._write(file, [zeros], segment.offset(place.slot) + at)

    def _write(self, file: File, parts: Sequence[bytes | memoryview], offset: int) -> None:
        file.write(parts, offset)
        self.written_bytes += sum(map(len, parts))

    def read(self, place: Place, key: bytes, sequence: int, data_bytes: int) -> memoryview | None:
        """The data of a record; None if the slot holds another by now, or an incomplete one. OSError."""
        known = self._open.get(place.segment)
        if known is None:
            return None
        segment, file = known
        return data_of(file.read(HEADER_BYTES + data_bytes, segment.offset(place.slot)), key, sequence)

    def sync(self, numbers: Iterable[int]) -> None:
        """Return when all data written to these segments would survive a power cut. OSError."""
        for number in numbers:
            if (known := self._open.get(number)) is not None:
                known[1].sync()

    def close(self) -> None:
        """Close the files and the directory."""
        self._open.clear()
        self._directory.close()


def newest(found: Iterable[Loaded], files: SegmentFiles) -> tuple[list[Loaded], list[Place]]:
    """The newest complete record of each key, oldest first; and the places of the others.

    A key has two records if the power failed after it was replaced or moved, before the old one was erased.
    """
    kept: dict[bytes, Loaded] = {}
    stale: list[Place] = []
    for loaded in sorted(found, key=lambda loaded: (loaded.header.sequence, loaded.place)):
        key, sequence, data_bytes, _ = loaded.header
        older = kept.get(key)
        if older is None:
            kept[key] = loaded
        elif files.read(loaded.place, key, sequence, data_bytes) is not None:
            stale.append(older.place)
            kept[key] = loaded
        else:  # its header reached the disk, but not all of its data
            stale.append(loaded.place)
    return sorted(kept.values(), key=lambda loaded: loaded.header.sequence), stale


def is_full(error: OSError) -> bool:
    """Whether the disk, or this user's quota, is full: existing data stays usable."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


def _scan(segment: Segment, file: File) -> Iterator[Loaded | Place]:
    """Yield each record, and the place of each slot that has no record but is not empty."""
    if segment.slot_bytes <= _SCAN_WHOLE_SLOT_BYTES_MAX:
        whole = memoryview(file.read(segment.nbytes, 0))
        pieces = (whole[segment.offset(slot) :][:_SCANNED_BYTES] for slot in range(segment.slots))
    else:
        pieces = (memoryview(file.read(_SCANNED_BYTES, segment.offset(slot))) for slot in range(segment.slots))
    for slot, piece in enumerate(pieces):
        header = read_header(piece)
        if header is not None and header.data_bytes <= segment.slot_bytes - HEADER_BYTES:
            yield Loaded(Place(segment.number, slot), header, read_label(piece[HEADER_BYTES:]))
        elif bytes(piece) != _EMPTY:
            yield Place(segment.number, slot)


def _name(number: int) -> str:
    return f"segment-{number:08x}"


assert _HEADER.size + _CHECKSUM.size <= SEGMENT_HEADER_BYTES
