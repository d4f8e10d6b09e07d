"""Finds a slot for each entry to write: in a new segment, one emptied for it, or by eviction."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from .index import DiskIndex, Entry
from .records import HEADER_BYTES
from .segments import SegmentFiles, Write
from .slots import Place, Segment, slot_bytes_for

if TYPE_CHECKING:
    from .threads import Threads


GROW = "grow"
"""What a store cannot do when the disk has no room for another segment."""


@dataclass(slots=True)
class DiskStats:
    """What the disk tier has counted since the start."""

    corrupt: int = 0
    """Entries that failed their checksum, or could not be read."""
    dropped: int = 0
    """Entries refused because the queue was full or the disk in trouble."""
    read_bytes: int = 0
    moved: int = 0
    """Entries moved to free their segment for another slot size."""
    syncs: int = 0


class DiskRoom:
    """The slots of one store's files. Only its writer uses this."""

    def __init__(
        self,
        index: DiskIndex,
        files: SegmentFiles,
        threads: Threads,
        stats: DiskStats,
        *,
        on_trouble: Callable[[str, OSError], None],
        on_deleted: Callable[[int], None],
    ) -> None:
        """`on_trouble` gets a failed action and its error, `on_deleted` the number of a deleted segment."""
        self._index = index
        self._files = files
        self._threads = threads
        self._stats = stats
        self._on_trouble = on_trouble
        self._on_deleted = on_deleted
        self.set_aside_bytes = files.set_aside_bytes()
        """The size of the file that was set aside."""

    async def place(self, key: bytes, data_bytes: int, writes: Sequence[Write], *, can_grow: bool) -> Place | None:
        """A slot for `data_bytes`: a free one, one in a new or emptied segment, or one that an eviction frees.

        Never empties a segment that the batch, `writes`, is about to write to. None if the disk is full or in trouble,
        and no entry can go.
        """
        slots = self._index.slots
        slot_bytes = slot_bytes_for(HEADER_BYTES + data_bytes)
        while True:
            if self._index.has_room:
                if (place := slots.take(slot_bytes, key)) is not None:
                    return place
                segment = slots.next_segment(slot_bytes, self.set_aside_bytes)
                if segment is not None and can_grow:
                    can_grow = await self._create(segment)
                    continue
                if (
                    emptied := slots.to_drain(slot_bytes, {write.place.segment for write in writes})
                ) is not None and await self._drain(emptied):
                    can_grow = True  # the emptied segment made room
                    continue
                if (place := slots.take_larger(slot_bytes, key)) is not None:
                    return place
            if not self._index.evict():
                return None

    async def _create(self, segment: Segment) -> bool:
        """Make a segment; False if the disk has no room for it."""
        try:
            await self._threads.write(self._files.create, segment)
        except FileExistsError:
            self._index.slots.skip(segment.number)
        except OSError as error:
            self._on_trouble(GROW, error)
            return False
        else:
            self._index.slots.add(segment)
        return True

    async def _drain(self, number: int) -> bool:
        """Move a segment's entries to others of its slot size, and delete it; False if the disk fails."""
        slots = self._index.slots
        moved: list[tuple[bytes, Entry, Place]] = []
        writes: list[Write] = []
        to_sync: set[int] = set()
        try:
            for place, key in slots.occupants(number):
                entry = self._index.entries.get(key)
                if entry is None:
                    continue
                if entry.place != place:  # The replacement must be durable before this old record is deleted.
                    to_sync.add(entry.place.segment)
                    continue
                data = await self._threads.write(self._files.read, place, key, entry.sequence, entry.data_bytes)
                if data is None:
                    self._stats.corrupt += 1
                    self._index.drop(key)
                    continue
                target = slots.take(slots.shape(number).slot_bytes, key, without=number)
                assert target is not None, "to_drain counted the free slots"
                moved.append((key, entry, target))
                writes.append(Write(target, entry.sequence, key, data))
            reused = self._index.taken(target for _, _, target in moved)
            await self._threads.write(self._files.write, writes, (), reused)
            await self._threads.write(self._files.sync, to_sync | {target.segment for _, _, target in moved})
        except OSError as error:
            self._on_trouble("be written to", error)
            self._index.release(target for _, _, target in moved)
            return False
        for key, _, target in moved:
            self._index.move(key, target)
        self._stats.moved += len(moved)
        return await self._delete(number)

    async def _delete(self, number: int) -> bool:
        """Zero a drained segment and delete it. Unlinking alone would leave copies that no later delete can reach."""
        used = [place for place, _ in self._index.slots.occupants(number)]
        used += [place for place in self._index.to_zero if place.segment == number]
        try:
            await self._threads.write(self._files.zero, used)
            await self._threads.write(self._files.sync, [number])
            await self._threads.write(self._files.delete, number)
        except OSError as error:
            self._on_trouble("be written to", error)
            return False
        self._index.lose_segment(number)
        self._on_deleted(number)
        return True
