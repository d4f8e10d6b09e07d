"""Finds deleted data that a power cut has left in free slots.

A torn write can zero the start of a slot but not the rest. Recovery reads only the start, so the remainder of every
free slot is checked in the background after startup.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .executors import DiskExecutor
    from .index import DiskIndex
    from .segments import SegmentFiles

STEP_BYTES = 2 * 1024 * 1024


class Scrubber:
    """Makes one pass over the segments that exist at startup. Only the writer task may use it."""

    def __init__(self, index: DiskIndex, files: SegmentFiles, threads: DiskExecutor) -> None:
        self._index, self._files, self._threads = index, files, threads
        self._remaining = deque((segment.number, 0) for segment in index.slots.segments())  # With the next slot.

    @property
    def is_done(self) -> bool:
        return not self._remaining

    async def step(self) -> None:
        """Read about `STEP_BYTES` of a segment's free slots, and schedule the erasure of any that contain data."""
        number, start = self._remaining.popleft()
        if free := self._index.slots.find_free(number, start, STEP_BYTES):
            self._remaining.appendleft((number, free[-1].slot + 1))
            with suppress(OSError):  # A bad block in a free slot affects no entry.
                self._index.schedule_erasure(await self._threads.write(self._files.find_nonzero, free))
