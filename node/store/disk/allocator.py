"""Allocates disk slots by creating segments, draining segments or evicting entries."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from .index import DiskIndex, Entry
from .records import HEADER_BYTES
from .segments import SegmentFiles, Write
from .slots import Segment, SlotLocation, slot_bytes_for

if TYPE_CHECKING:
    from .executors import DiskExecutor


GROW = "grow"
"""The action reported to `on_error` when a segment cannot be created."""


@dataclass(slots=True)
class DiskStats:
    """Disk tier counters since startup."""

    corrupt: int = 0
    """Entries that failed their checksum, or could not be read."""
    dropped: int = 0
    """Entries rejected because the queue was full or the disk had failed."""
    read_bytes: int = 0
    moved: int = 0
    """Entries moved to free their segment for another slot size."""
    syncs: int = 0


class SlotAllocator:
    """Allocates slots in a store's segment files. Only the writer task may use it."""

    def __init__(
        self,
        index: DiskIndex,
        files: SegmentFiles,
        threads: DiskExecutor,
        stats: DiskStats,
        *,
        on_error: Callable[[str, OSError], None],
        on_deleted: Callable[[int], None],
    ) -> None:
        """Create an allocator.

        `on_error` receives each failed action and its error, and `on_deleted` receives the number of each deleted
        segment.
        """
        self._index = index
        self._files = files
        self._threads = threads
        self._stats = stats
        self._on_error = on_error
        self._on_deleted = on_deleted
        self.quarantined_bytes = files.quarantined_bytes()
        """The size of the quarantined segment file."""

    async def allocate(
        self, key: bytes, data_bytes: int, writes: Sequence[Write], *, can_grow: bool
    ) -> SlotLocation | None:
        """Reserve a slot for `key`, creating a segment, draining one or evicting entries if none is free.

        Segments targeted by the current batch, `writes`, are never drained. Unless `can_grow` is set, a segment is
        created only after one has been drained. Returns None if no slot is available and there is nothing left to
        evict.
        """
        slots = self._index.slots
        slot_bytes = slot_bytes_for(HEADER_BYTES + data_bytes)
        while True:
            if self._index.has_space:
                if (location := slots.reserve(slot_bytes, key)) is not None:
                    return location
                segment = slots.next_segment(slot_bytes, self.quarantined_bytes)
                if segment is not None and can_grow:
                    can_grow = await self._create(segment)
                    continue
                if (
                    drainable := slots.find_drainable(slot_bytes, {write.location.segment for write in writes})
                ) is not None and await self._drain(drainable):
                    can_grow = True  # Deleting the drained segment freed disk space.
                    continue
                if (location := slots.reserve_larger(slot_bytes, key)) is not None:
                    return location
            if not self._index.evict():
                return None

    async def _create(self, segment: Segment) -> bool:
        """Create a segment file, or skip its number if the name is taken. Returns False on a disk error."""
        try:
            await self._threads.write(self._files.create, segment)
        except FileExistsError:
            self._index.slots.skip(segment.number)
        except OSError as error:
            self._on_error(GROW, error)
            return False
        else:
            self._index.slots.add(segment)
        return True

    async def _drain(self, number: int) -> bool:
        """Move a segment's entries to other segments and delete it. Returns False on a disk error."""
        slots = self._index.slots
        moved: list[tuple[bytes, Entry, SlotLocation]] = []
        writes: list[Write] = []
        to_sync: set[int] = set()
        try:
            for location, key in slots.occupants(number):
                entry = self._index.entries.get(key)
                if entry is None:
                    continue
                if entry.location != location:  # The replacement must be durable before this old record is deleted.
                    to_sync.add(entry.location.segment)
                    continue
                data = await self._threads.write(self._files.read, location, key, entry.sequence, entry.data_bytes)
                if data is None:
                    self._stats.corrupt += 1
                    self._index.drop(key)
                    continue
                target = slots.reserve(slots.layout(number).slot_bytes, key, exclude=number)
                assert target is not None, "find_drainable counted the free slots"
                moved.append((key, entry, target))
                writes.append(Write(target, entry.sequence, key, data))
            reused = self._index.cancel_erasure(target for _, _, target in moved)
            await self._threads.write(self._files.write, writes, (), reused)
            await self._threads.write(self._files.sync, to_sync | {target.segment for _, _, target in moved})
        except OSError as error:
            self._on_error("be written to", error)
            self._index.release(target for _, _, target in moved)
            return False
        for key, _, target in moved:
            self._index.move(key, target)
        self._stats.moved += len(moved)
        return await self._delete(number)

    async def _delete(self, number: int) -> bool:
        """Zero a drained segment and delete it. Returns False on a disk error.

        Unlinking alone would leave copies that no later delete can reach.
        """
        used = [location for location, _ in self._index.slots.occupants(number)]
        used += [location for location in self._index.to_zero if location.segment == number]
        try:
            await self._threads.write(self._files.zero, used)
            await self._threads.write(self._files.sync, [number])
            await self._threads.write(self._files.delete, number)
        except OSError as error:
            self._on_error("be written to", error)
            return False
        self._index.remove_segment(number)
        self._on_deleted(number)
        return True
