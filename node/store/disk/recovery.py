"""Rebuilds the disk index from the record headers. This blocks, so it runs on the writer thread."""

from __future__ import annotations

from collections.abc import Callable

from .entry_table import EntryTable
from .files import Directory
from .index import DiskIndex, IndexLimits
from .segments import SegmentFiles
from .slots import SlotLocation


def recover(open_directory: Callable[[], Directory], limits: IndexLimits) -> tuple[SegmentFiles, DiskIndex]:
    """Open the directory and index its records. Raises `OSError` on failure.

    Segments beyond the capacity are deleted, and corrupt ones are quarantined.
    """
    directory = open_directory()
    try:
        files = SegmentFiles(directory)
        return files, _build_index(files, limits)
    except BaseException:
        directory.close()
        raise


def _build_index(files: SegmentFiles, limits: IndexLimits) -> DiskIndex:
    segments = files.open_segments(limits.capacity_bytes)
    index = DiskIndex(limits, rows_min=sum(segment.slots for segment in segments))
    for segment in segments:
        if (scan := files.scan(segment)) is not None:
            index.slots.add(segment, scan.slots)
            index.entries.append_records(segment.number, scan.slots, scan.records)
            index.schedule_erasure(SlotLocation(segment.number, slot) for slot in scan.remnants.tolist())
    # After kill -9, records may exist only in the page cache. Sync them before their predecessors are erased.
    files.sync(segment.number for segment in segments)
    for rows in index.entries.build_chains():
        rows.remove(_select_newest(rows, index.entries, files))
        index.release(map(index.entries.location_at, rows))
        for row in rows:
            index.entries.remove(row)
    index.finish_loading(files.load_history())
    return index


def _select_newest(rows: list[int], table: EntryTable, files: SegmentFiles) -> int:
    """Return the row with the newest intact record of a key, which a crash during an overwrite or a move duplicated.

    The oldest record is not verified until it is read.
    """
    oldest, *newer = sorted(rows, key=lambda row: (table.sequences[row], table.location_at(row)))
    return next((row for row in newer[::-1] if files.read(table.key_at(row), table.entry_at(row)) is not None), oldest)
