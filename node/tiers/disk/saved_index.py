"""A copy of the index on disk, which saves a start from reading the header of every slot.

The segments remain the truth. The file is a `FrameFile` with a header, a snapshot of each segment that fits, and then a
write-intent log: before a slot first changes, its location is appended and synced. A start therefore scans only the
logged slots and the segments without a snapshot. If the log cannot be written, the file is deleted before the change.

A save replaces the file in place, because the capacity has no room for two. A crash during a save costs only a scan.

Releases up to 0.6.0 change slots without logging them. They all delete a file named `probe` at startup, which is why
the index has that name.

The log lists free slots and eviction victims in advance, so few puts need an extra sync. Deletes and overwrites cannot
be predicted, and cost one more sync per batch.
"""

from __future__ import annotations

import logging
import math
import zlib
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from .entry_table import RECORD
from .erasure_budget import STEP_BYTES
from .files import Directory, File
from .frame_file import FrameFile, frame_bytes
from .records import HEADER_BYTES
from .slots import Segment, SlotLocation

INDEX_FILE = "probe"
LOG_SHARE_MIN = 1 / 16  # Snapshots leave at least this part of the file to the log.

_PAGE_BYTES = 4096
_READ_BYTES = 240 * 1024
_LOCATION = np.dtype([("segment", "<u4"), ("slot", "<u4")])
_NUMBERS = [(name, RECORD[name]) for name in ("data_bytes", "sequence", "stamp", "created_s")]
_ROW = np.dtype([("slot", "<u4"), ("encoder", "<u4"), *_NUMBERS])
_SEGMENT_OVERHEAD_BYTES = 256

_log = logging.getLogger(__name__)


class Snapshot(NamedTuple):
    """The `slots` of a segment that hold `records`, and the `unknown` ones that need a scan. All others are empty."""

    segment: Segment
    slots: NDArray[np.intp]
    records: NDArray[Any]
    unknown: NDArray[np.intp]


class _Header(msgspec.Struct, array_like=True, tag="ECINDX01"):
    file_bytes: int
    segments: list[int]
    """The numbers of all segments, including those whose snapshots did not fit."""


class _PackedSnapshot(msgspec.Struct, array_like=True, tag=1):
    segment: Segment
    is_known: bytes
    """A compressed bitmap of the slots."""
    encoders: bytes
    digests: bytes
    rows: bytes
    """A `_ROW` for each digest, compressed with the bytes grouped by position."""


class _Intent(msgspec.Struct, array_like=True, tag=2):
    locations: bytes


class SavedIndex:
    """Keeps the index file consistent with the segments. Calls that do I/O must come from the writer thread."""

    def __init__(self, directory: Directory) -> None:
        self.nbytes = 0
        """The size of the file."""
        self.written_bytes = 0
        self._directory = directory
        self._frames: FrameFile | None = None
        self._may_exist = True
        self._is_known: dict[int, bytearray] = {}  # By segment, a bitmap of the slots that a start would not scan.
        self._loaded: dict[int, _PackedSnapshot] = {}
        self._changed_slots: float = 0
        self._logged_slots = 0

    @property
    def stale_slots(self) -> float:
        """An estimate of the number of slots that another save would spare the next start from scanning."""
        return max(self._changed_slots, self._logged_slots)

    # Startup

    def load(self, segments: Sequence[Segment], limit_bytes: int) -> None:
        """Read the file, or delete it if it is damaged or exceeds `limit_bytes`. Raises `OSError` if that fails."""
        self._forget()
        saved: set[int] = set()
        try:
            saved.update(self._read({segment.number: segment for segment in segments}, limit_bytes).segments)
        except FileNotFoundError:
            pass
        except (OSError, ValueError, IndexError, zlib.error, msgspec.DecodeError) as error:
            _log.info("Scanning the disk, because its saved index cannot be used: %s", error)
            self.discard()
        self._changed_slots = sum(segment.slots for segment in segments if segment.number not in saved)

    def _read(self, segments: dict[int, Segment], limit_bytes: int) -> _Header:
        file = self._directory.open(INDEX_FILE)
        if file.nbytes > limit_bytes:
            raise ValueError(f"the file has {file.nbytes} bytes; the limit is {limit_bytes}")
        frames = FrameFile(file)
        bodies = frames.read()
        header = msgspec.msgpack.decode(next(bodies, b""), type=_Header)
        for frame in map(msgspec.msgpack.Decoder(_PackedSnapshot | _Intent).decode, bodies):
            if isinstance(frame, _Intent):
                self._mark_unknown(np.frombuffer(frame.locations, _LOCATION).tolist())
                continue
            number = frame.segment.number
            if segments.get(number, frame.segment) != frame.segment:
                raise ValueError(f"segment {number} has been replaced")
            self._is_known[number] = bytearray(zlib.decompress(frame.is_known))
            if number in segments:
                self._loaded[number] = frame
        # A damaged frame hides the rest of the log, whose slots may have changed.
        if header.file_bytes != file.nbytes or not _is_zero_from(file, file.nbytes - frames.free_bytes):
            raise ValueError("the file is torn or corrupt")
        # After kill -9, the end of the log or the file's name may exist only in the page cache.
        frames.sync()
        self._directory.sync()
        self._frames = frames
        self.nbytes = file.nbytes
        return header

    def pop_snapshot(self, number: int) -> Snapshot | None:
        """Return what `load` found out about a segment, or None if it needs a full scan. Any thread may call this."""
        if (packed := self._loaded.pop(number, None)) is None:
            return None
        try:
            return _unpack(packed, self._is_known[number])
        except (ValueError, IndexError, zlib.error):
            return None

    # Changes to the segments

    def is_known(self, location: SlotLocation) -> bool:
        """Return whether a start would take this slot from its snapshot, so that changing it costs a sync."""
        bitmap = self._is_known.get(location.segment)
        return bitmap is not None and bool(bitmap[location.slot >> 3] & 1 << (location.slot & 7))

    def prepare_change(self, locations: Sequence[SlotLocation], likely_next: Iterable[SlotLocation] = ()) -> None:
        """Make sure that the next start scans these slots. If this raises `OSError`, they must not be changed.

        The slots in `likely_next` are logged too, so that later changes need no sync of their own.
        """
        self._changed_slots += len(locations)
        if self._frames is None:
            self._delete()
        elif known := list(filter(self.is_known, {*locations, *likely_next})):
            try:
                self._append(self._frames, msgspec.msgpack.encode(_Intent(np.array(known, "<u4").tobytes())))
                self._frames.sync()
            except OSError:
                self.discard()
            else:
                self._mark_unknown(known)

    def prepare_segment(self, number: int) -> None:
        """Make sure that a new segment does not inherit the snapshot of a deleted one. Raises `OSError` on failure."""
        if number in self._is_known:
            self.discard()
        self.prepare_change(())

    def _mark_unknown(self, locations: Sequence[tuple[int, int]]) -> None:
        for number, slot in locations:
            if (bitmap := self._is_known.get(number)) is not None:
                bitmap[slot >> 3] &= ~(1 << (slot & 7))
        self._logged_slots += len(locations)

    # Saving

    def save(self, segments: Sequence[Segment], snapshots: Iterable[Snapshot], entries: int, limit_bytes: int) -> None:
        """Replace the file with as many `snapshots` as fit. Sync the segments first. Raises `OSError` on failure."""
        self._forget()
        self._changed_slots = 1  # After a failure, further changes or a stop try again, but an idle store does not.
        self._delete()
        wanted_bytes = entries * (_ROW.itemsize + RECORD["digest"].itemsize)
        wanted_bytes += sum(_SEGMENT_OVERHEAD_BYTES + segment.slots * _LOCATION.itemsize for segment in segments)
        nbytes = min(wanted_bytes + 2 * _PAGE_BYTES, limit_bytes) // _PAGE_BYTES * _PAGE_BYTES
        if segments and nbytes > 0:
            self._write(_Header(nbytes, [segment.number for segment in segments]), snapshots)
        self._changed_slots = 0

    def _write(self, header: _Header, snapshots: Iterable[Snapshot]) -> None:
        self._may_exist = True
        frames = FrameFile(self._directory.create(INDEX_FILE, header.file_bytes))
        self._append(frames, msgspec.msgpack.encode(header))
        is_known = {}
        synced_bytes = self.written_bytes
        for packed in map(_pack, snapshots):
            body = msgspec.msgpack.encode(packed)
            if frames.free_bytes - frame_bytes(body) < LOG_SHARE_MIN * header.file_bytes:
                break
            self._append(frames, body)
            is_known[packed.segment.number] = bytearray(zlib.decompress(packed.is_known))
            if self.written_bytes - synced_bytes >= STEP_BYTES:  # Other programs' syncs wait behind unsynced data.
                frames.sync()
                synced_bytes = self.written_bytes
        frames.sync()
        self._directory.sync()
        self._frames = frames
        self._is_known = is_known
        self.nbytes = header.file_bytes

    def _append(self, frames: FrameFile, body: bytes) -> None:
        frames.append(body)
        self.written_bytes += frame_bytes(body)

    def discard(self) -> None:
        """Delete the file, which makes a save due. If this raises `OSError`, the next change tries again."""
        self._forget()
        self._changed_slots = math.inf
        self._delete()

    def close(self) -> None:
        self._frames = None

    def _forget(self) -> None:
        self._frames = None
        self._is_known = {}
        self._loaded = {}
        self.nbytes = self._logged_slots = 0

    def _delete(self) -> None:
        if not self._may_exist:
            return
        if INDEX_FILE in self._directory.names():
            self._directory.remove(INDEX_FILE)
        self._directory.sync()  # An earlier process may have deleted the file without this.
        self._may_exist = False


def _pack(snapshot: Snapshot) -> _PackedSnapshot:
    records = snapshot.records
    rows = np.empty(len(records), _ROW)
    rows["slot"] = snapshot.slots
    encoders, rows["encoder"] = np.unique(records["encoder"], return_inverse=True)
    for name, _ in _NUMBERS:
        rows[name] = records[name]
    planes = rows.view(np.uint8).reshape(-1, _ROW.itemsize).T  # (bytes of a row, rows)
    is_known = np.ones(snapshot.segment.slots, np.bool_)
    is_known[snapshot.unknown] = False
    return _PackedSnapshot(
        snapshot.segment,
        zlib.compress(np.packbits(is_known, bitorder="little").tobytes(), 1),
        encoders.tobytes(),
        records["digest"].tobytes(),
        zlib.compress(planes.tobytes(), 1),
    )


def _unpack(packed: _PackedSnapshot, bitmap: bytearray) -> Snapshot:
    """Return the part of a snapshot that `bitmap` still marks as known."""
    segment = packed.segment
    planes = np.frombuffer(zlib.decompress(packed.rows), np.uint8).reshape(_ROW.itemsize, -1)
    rows = np.frombuffer(planes.T.tobytes(), _ROW)
    slots = rows["slot"].astype(np.intp)
    if (np.diff(slots) <= 0).any() or (rows["data_bytes"] > segment.slot_bytes - HEADER_BYTES).any():
        raise ValueError("the records overlap")
    records = np.empty(len(rows), RECORD)
    records["digest"] = np.frombuffer(packed.digests, RECORD["digest"])
    records["encoder"] = np.frombuffer(packed.encoders, RECORD["encoder"])[rows["encoder"]]
    for name, _ in _NUMBERS:
        records[name] = rows[name]
    is_known = np.unpackbits(np.frombuffer(bitmap, np.uint8), count=segment.slots, bitorder="little").view(np.bool_)
    kept = np.flatnonzero(is_known[slots])
    return Snapshot(segment, slots[kept], records.take(kept), np.flatnonzero(~is_known))


def _is_zero_from(file: File, offset: int) -> bool:
    chunks = (file.read(_READ_BYTES, at) for at in range(offset, file.nbytes, _READ_BYTES))
    return not any(np.frombuffer(chunk, np.uint8).any() for chunk in chunks)
