"""Fits the segment files into a reduced capacity at startup. This blocks, so it runs on the writer thread.

Whole segments are deleted, because compacting a large store would keep it closed for minutes. Only their protected
records are copied, over the least recently used of the unprotected ones. A copy keeps its sequence number, so the saved
eviction order still applies to it, and a crash leaves a duplicate that the next start resolves.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from ....protocol.keys import DIGEST_BYTES
from ....protocol.label_records import packed_record_key
from ....protocol.links import label_encoder
from .columns import Rows
from .index import DiskIndex, Eviction
from .segments import DiskWrite, SegmentFiles
from .slots import Segment, SlotLocation


def shrink(files: SegmentFiles, index: DiskIndex, capacity_bytes: int) -> list[Eviction]:
    """Delete the segments that exceed `capacity_bytes`, and return the evictions of indexed files.

    `index` is invalid afterward. Raises `OSError` on failure.
    """
    evictions = _drop_files_beyond(index.policy.file_share_of(capacity_bytes).nbytes, index)
    excess_bytes = files.quarantined_bytes + index.slots.allocated_bytes - capacity_bytes
    rows = _rows_by_last_use(index)
    is_protected = index.order.are_protected(rows)
    numbers = np.asarray(index.entries.segments)[rows]
    segments = index.slots.segments()
    deleted = _select_segments(segments, Counter(numbers[is_protected].tolist()), excess_bytes)
    kept = [segment for segment in segments if segment not in deleted]
    for segment in deleted:
        index.slots.remove_segment(segment.number)
    # A superseded record must not outlive its replacement, nor a dropped file its label.
    files.write((), index.to_erase)
    files.sync({location.segment for location in index.to_erase})

    def select(among: Sequence[Segment], slot_bytes: int) -> NDArray[np.bool_]:
        return np.isin(numbers, [segment.number for segment in among if segment.slot_bytes == slot_bytes])

    for slot_bytes in {segment.slot_bytes for segment in deleted}:
        rescued = rows[is_protected & select(deleted, slot_bytes)][::-1]
        targets = _find_targets(index, slot_bytes, rows[~is_protected & select(kept, slot_bytes)])
        for row in rescued.tolist():
            key, entry = index.entries.key_at(row), index.entries.entry_at(row)
            if (target := next(targets, None)) is None or (data := files.read(key, entry)) is None:
                evictions.append((key, index.entries.entry_version_at(row)))
            else:
                files.write([DiskWrite(target, entry.sequence, key, data)], (), reused=[target])
    files.sync(segment.number for segment in kept)
    for segment in deleted:
        files.delete(segment.number)
    return evictions


def _rows_by_last_use(index: DiskIndex) -> Rows:
    rows = index.entries.rows()
    return rows[np.argsort(np.asarray(index.order.last_used)[rows], kind="stable")]


def _drop_files_beyond(share_bytes: float, index: DiskIndex) -> list[Eviction]:
    """Drop the least recently used indexed files until the rest fit in `share_bytes`, and return the evictions."""
    label_encoders = {label_encoder(encoder).digest for encoder in index.entries.counts}
    rows = _rows_by_last_use(index)
    evictions = []
    for row in rows[index.order.are_protected(rows)].tolist():
        if index.order.protected.nbytes <= share_bytes:
            break
        key = index.entries.key_at(row)
        if key[DIGEST_BYTES:] not in label_encoders:
            evictions.append((key, index.entries.entry_version_at(row)))
            index.drop(key)
            if label := index.entries.find(packed_record_key(key)):
                index.order.set_protected(label, False)
    return evictions


def _select_segments(segments: Sequence[Segment], protected: Counter[int], excess_bytes: int) -> list[Segment]:
    """Return the segments to delete, given the number of `protected` records in each.

    Those go first whose protected records fit into the others: the fewest to copy, and then the oldest.
    """
    unprotected_slots: Counter[int] = Counter()  # By slot size.
    for segment in segments:
        unprotected_slots[segment.slot_bytes] += segment.slots - protected[segment.number]

    def rank(segment: Segment) -> tuple[bool, int, int]:
        loses_files = segment.slots > unprotected_slots[segment.slot_bytes]
        return loses_files, protected[segment.number], segment.number

    remaining = list(segments)
    selected = []
    while remaining and excess_bytes > 0:
        segment = min(remaining, key=rank)
        remaining.remove(segment)
        selected.append(segment)
        unprotected_slots[segment.slot_bytes] -= segment.slots
        excess_bytes -= segment.nbytes
    return selected


def _find_targets(index: DiskIndex, slot_bytes: int, victims: Rows) -> Iterator[SlotLocation]:
    """Yield the free slots of a size, and then those of `victims`."""
    while (location := index.slots.reserve(slot_bytes)) is not None:
        yield location
    yield from map(index.entries.location_at, victims.tolist())
