"""Blocking I/O on segment files. Any thread may read, but all other calls must come from the writer thread.

A segment file is named `segment-` plus eight hexadecimal digits. It starts with a page that holds its number and slot
size, followed by the slots. An unreadable file is quarantined as `segment.corrupt`, replacing any earlier one.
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
from .history import ACCESS_BYTES_MAX, ACCESSES_MAX, unpack_history
from .records import ERASED_HEADER, HEADER_BYTES, Header, pack_header, read_data, read_header
from .slots import SEGMENT_HEADER_BYTES, SLOT_BYTES_MIN, Segment, SlotLocation

_HEADER = struct.Struct("<8sIIQ")
_CHECKSUM = struct.Struct("<Q")
_MAGIC = b"ECSEG001"
_NAME = re.compile(r"segment-([0-9a-f]{8})", re.ASCII)
_CORRUPT = "segment.corrupt"
_PROBE = "probe"
_HISTORY, _NEW_HISTORY = "history", "history.new"
# Small records share pages, so their segments are scanned in one read. Otherwise only the headers are read.
_SCAN_WHOLE_SLOT_BYTES_MAX = 8192
_SCANNED_BYTES = HEADER_BYTES + LABEL_BYTES
_EMPTY = bytes(_SCANNED_BYTES)
_ZERO_CHUNK_BYTES = 1024 * 1024

_log = logging.getLogger(__name__)


class Write(NamedTuple):
    """A record to write."""

    location: SlotLocation
    sequence: int
    key: bytes
    data: memoryview


class ScannedRecord(NamedTuple):
    """A valid header found in a slot."""

    location: SlotLocation
    header: Header
    label: Label


class SegmentFiles:
    """The segment files of one directory."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._handles: dict[int, tuple[Segment, File]] = {}
        self.written_bytes = 0
        """The number of bytes passed to the file system, including headers, relocated records and the history."""

    # Startup

    def load(self, capacity_bytes: int) -> tuple[list[Segment], list[ScannedRecord], list[SlotLocation]]:
        """Open the newest segments that fit in `capacity_bytes`, quarantine corrupt ones and delete the rest.

        Returns the segments, their records, and the free slots that still contain data.
        """
        records: list[ScannedRecord] = []
        remnants: list[SlotLocation] = []
        total_bytes = self.quarantined_bytes()
        for name in reversed(self._directory.names()):
            match = _NAME.fullmatch(name)
            if match is None:
                if name == _PROBE:
                    self._directory.remove(name)
                continue
            try:
                segment, file = self._open_segment(name, int(match[1], 16))
                slots = list(_scan(segment, file))
            except (OSError, ValueError) as error:
                if isinstance(error, OSError) and error.errno != errno.EIO:
                    raise  # The file may be intact if the process only lacks permission or descriptors.
                self._quarantine(name, error)
                continue
            if total_bytes + segment.nbytes > capacity_bytes:  # The capacity has been reduced.
                self._directory.remove(name)
                continue
            total_bytes += segment.nbytes
            self._handles[segment.number] = segment, file
            records.extend(slot for slot in slots if isinstance(slot, ScannedRecord))
            remnants.extend(slot for slot in slots if isinstance(slot, SlotLocation))
        return [segment for segment, _ in self._handles.values()], records, remnants

    def quarantined_bytes(self) -> int:
        """Return the size of the quarantined segment file, or 0 if there is none."""
        try:
            return self._directory.size(_CORRUPT)
        except FileNotFoundError:
            return 0

    def _open_segment(self, name: str, number: int) -> tuple[Segment, File]:
        """Open a segment file and parse its header. Raises `ValueError` if the header or size is invalid."""
        file = self._directory.open(name)
        page = file.read(_HEADER.size + _CHECKSUM.size, 0)
        if len(page) < _HEADER.size + _CHECKSUM.size:
            raise ValueError(f"the file is truncated to {file.nbytes} bytes")
        magic, header_number, slot_bytes, nbytes = _HEADER.unpack_from(page)
        (checksum,) = _CHECKSUM.unpack_from(page, _HEADER.size)
        if magic != _MAGIC or xxhash.xxh3_64_intdigest(page[: _HEADER.size]) != checksum or header_number != number:
            raise ValueError("the segment header is invalid")
        if nbytes != file.nbytes or slot_bytes < SLOT_BYTES_MIN:
            raise ValueError(f"the file has {file.nbytes} bytes; expected {nbytes}")
        return Segment(number, slot_bytes, nbytes), file

    def _quarantine(self, name: str, reason: Exception) -> None:
        """Rename an unusable segment to `segment.corrupt` and log the reason."""
        try:
            self._directory.rename(name, _CORRUPT)
        except OSError as error:
            _log.warning("%s cannot be used (%s) and could not be quarantined (%s).", name, reason, error)
        else:
            _log.warning("%s cannot be used (%s) and was renamed to %s.", name, reason, _CORRUPT)

    # Access history

    def load_history(self) -> list[int]:
        """Return the saved access history, or an empty list if it is missing or unreadable."""
        try:
            if (nbytes := self._directory.size(_HISTORY)) > ACCESSES_MAX * ACCESS_BYTES_MAX:
                raise ValueError(f"the file has {nbytes} bytes; the limit is {ACCESSES_MAX * ACCESS_BYTES_MAX}")
            return unpack_history(self._directory.open(_HISTORY).read(nbytes, 0))
        except FileNotFoundError:
            return []
        except (OSError, ValueError) as error:
            _log.warning("Ignoring the unreadable access history: %s", error)
            return []

    def save_history(self, packed: bytes) -> None:
        """Replace the access history file atomically and durably. Raises `OSError` on failure."""
        with contextlib.suppress(FileNotFoundError):
            self._directory.remove(_NEW_HISTORY)
        file = self._directory.create(_NEW_HISTORY, len(packed))
        self._write(file, [packed], 0)
        file.sync()
        self._directory.rename(_NEW_HISTORY, _HISTORY)
        self._directory.sync()

    # Segments

    def create(self, segment: Segment) -> None:
        """Create and sync a segment file before any record is written to it. Raises `OSError` on failure."""
        name = _segment_file_name(segment.number)
        file = self._directory.create(name, segment.nbytes)
        try:
            fields = _HEADER.pack(_MAGIC, segment.number, segment.slot_bytes, segment.nbytes)
            self._write(file, [fields + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(fields))], 0)
            file.sync()
            self._directory.sync()
        except OSError:
            self._directory.remove(name)
            raise
        self._handles[segment.number] = segment, file

    def delete(self, number: int) -> None:
        """Delete a drained segment. If this raises `OSError`, the segment remains open and usable."""
        with contextlib.suppress(FileNotFoundError):  # Another process may have deleted it.
            self._directory.remove(_segment_file_name(number))
        self._directory.sync()  # Otherwise a power cut could restore the file, including entries deleted since.
        del self._handles[number]

    def probe(self, nbytes: int) -> None:
        """Create, write and sync a temporary file of `nbytes` to test the disk. Raises `OSError` on failure."""
        file = self._directory.create(_PROBE, nbytes)
        try:
            self._write(file, [ERASED_HEADER], 0)
            file.sync()
        finally:
            self._directory.remove(_PROBE)

    # Records

    def write(
        self, writes: Iterable[Write], erase: Iterable[SlotLocation], reused: Container[SlotLocation] = ()
    ) -> None:
        """Write records to their slots, then wipe the headers in `erase`. Raises OSError.

        Records in `reused` slots are padded with zeros, since the previous record may have been longer.
        """
        for location, sequence, key, data in writes:
            segment, file = self._handles[location.segment]
            padding = [bytes(segment.slot_bytes - HEADER_BYTES - len(data))] if location in reused else []
            self._write(file, [pack_header(key, sequence, data), data, *padding], segment.offset(location.slot))
        for location in erase:
            if (handle := self._handles.get(location.segment)) is not None:
                segment, file = handle
                self._write(file, [ERASED_HEADER], segment.offset(location.slot))

    def zero(self, locations: Iterable[SlotLocation]) -> None:
        """Overwrite whole slots, from back to front so that `load` notices an interrupted run. Raises OSError."""
        for location in locations:
            segment, file = self._handles[location.segment]
            for at in reversed(range(0, segment.slot_bytes, _ZERO_CHUNK_BYTES)):
                zeros = bytes(min(_ZERO_CHUNK_BYTES, segment.slot_bytes - at))
                self._write(file, [zeros], segment.offset(location.slot) + at)

    def _write(self, file: File, parts: Sequence[bytes | memoryview], offset: int) -> None:
        """Write `parts` at `offset` and update `written_bytes`."""
        file.write(parts, offset)
        self.written_bytes += sum(map(len, parts))

    def read(self, location: SlotLocation, key: bytes, sequence: int, data_bytes: int) -> memoryview | None:
        """Return a record's data, or None if it is corrupt or its slot was reused. Raises `OSError` on failure."""
        handle = self._handles.get(location.segment)
        if handle is None:
            return None
        segment, file = handle
        return read_data(file.read(HEADER_BYTES + data_bytes, segment.offset(location.slot)), key, sequence)

    def sync(self, numbers: Iterable[int]) -> None:
        """Make all writes to these segments durable. Raises `OSError` on failure."""
        for number in numbers:
            if (handle := self._handles.get(number)) is not None:
                handle[1].sync()

    def close(self) -> None:
        """Close the files and the directory."""
        self._handles.clear()
        self._directory.close()


def select_newest(
    records: Iterable[ScannedRecord], files: SegmentFiles
) -> tuple[list[ScannedRecord], list[SlotLocation]]:
    """Return the newest record for each key in sequence order, and the locations of all other records.

    A crash after an overwrite or a move can leave two records for a key. The newer one wins if its data is intact. A
    key's only record is not verified until it is read.
    """
    live: dict[bytes, ScannedRecord] = {}
    stale: list[SlotLocation] = []
    for record in sorted(records, key=lambda record: (record.header.sequence, record.location)):
        key, sequence, data_bytes, _ = record.header
        older = live.get(key)
        if older is None:
            live[key] = record
        elif files.read(record.location, key, sequence, data_bytes) is not None:
            stale.append(older.location)
            live[key] = record
        else:  # The write was torn after its header.
            stale.append(record.location)
    return sorted(live.values(), key=lambda record: record.header.sequence), stale


def is_disk_full(error: OSError) -> bool:
    """Return whether `error` indicates a full disk or quota, which leaves existing data usable."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


def _scan(segment: Segment, file: File) -> Iterator[ScannedRecord | SlotLocation]:
    """Yield each record, and the location of each slot that has data but no valid header."""
    if segment.slot_bytes <= _SCAN_WHOLE_SLOT_BYTES_MAX:
        whole = memoryview(file.read(segment.nbytes, 0))
        pieces = (whole[segment.offset(slot) :][:_SCANNED_BYTES] for slot in range(segment.slots))
    else:
        pieces = (memoryview(file.read(_SCANNED_BYTES, segment.offset(slot))) for slot in range(segment.slots))
    for slot, piece in enumerate(pieces):
        header = read_header(piece)
        if header is not None and header.data_bytes <= segment.slot_bytes - HEADER_BYTES:
            yield ScannedRecord(SlotLocation(segment.number, slot), header, read_label(piece[HEADER_BYTES:]))
        elif bytes(piece) != _EMPTY:
            yield SlotLocation(segment.number, slot)


def _segment_file_name(number: int) -> str:
    return f"segment-{number:08x}"


assert _HEADER.size + _CHECKSUM.size <= SEGMENT_HEADER_BYTES
