"""Columnar (struct-of-arrays) storage for the per-entry state of eviction policies."""

from __future__ import annotations

from array import array
from typing import Any, Generic

import numpy as np
import numpy.typing as npt

from .policy import Key

# Timestamps are 32-bit access counts starting at 1, and 0 means never. At the limit, all timestamps shift back by half
# the range, so ages saturate at about two billion accesses.
TIME_MAX = (1 << 32) - 1
SLOT_BITS = 32
SLOT_MASK = (1 << SLOT_BITS) - 1

_NO_KEY: Any = None  # The key of a free slot.

# A queue is compacted once its length exceeds twice the number of entries by this much.
_COMPACTION_SLACK = 64


class SlotMap(Generic[Key]):
    """Assigns each key a slot, which is an index into every column. Operations take O(1) time.

    A Python object per entry would take about 250 bytes. Here, an entry needs one dictionary item, one integer and its
    column values.
    """

    __slots__ = ("_added_max", "_free", "columns", "keys", "numbers")

    def __init__(self, *columns: array[int] | array[float]) -> None:
        self.numbers: dict[Key, int] = {}
        self.keys: list[Key] = []
        self.columns = columns  # A column added later must have one item per existing slot.
        self._free: list[int] = []
        self._added_max = 0  # Insertions left until `numbers` is rebuilt.

    def __len__(self) -> int:
        return len(self.numbers)

    def add(self, key: Key) -> int:
        """Allocate and return a slot for a new key. The caller initializes its columns.

        This may replace the `numbers` dictionary, so do not keep a reference to it across calls.
        """
        free, numbers = self._free, self.numbers
        if free:
            slot = free.pop()
            self.keys[slot] = key
        else:
            slot = len(self.keys)
            self.keys.append(key)
            for column in self.columns:
                column.append(0)
        numbers[key] = slot
        self._added_max -= 1
        if self._added_max < 0:
            # Under churn, a dictionary grows to three times the size it needs. Copying it reclaims the space.
            self._added_max = len(numbers) >> 1
            self.numbers = numbers.copy()
        return slot

    def release(self, key: Key) -> int:
        """Free the slot of `key`, and return its number."""
        slot = self.numbers.pop(key)
        self.keys[slot] = _NO_KEY
        self._free.append(slot)
        return slot

    def check(self) -> None:
        """Assert that keys and slots agree."""
        assert all(self.keys[slot] == key for key, slot in self.numbers.items())
        assert len(self.numbers) + len(self._free) == len(self.keys)
        assert all(self.keys[slot] is None for slot in self._free)
        assert all(len(column) == len(self.keys) for column in self.columns)


class StampedQueue:
    """A FIFO queue of timestamped slots with lazy deletion.

    `stamps` holds each slot's current timestamp, or 0 if it is free. Changing a timestamp makes the queued item stale,
    so nothing has to move. Items take 8 bytes each, and compaction limits them to about twice the number of entries.
    """

    __slots__ = ("at", "items", "stamps")

    def __init__(self, stamps: array[int]) -> None:
        self.items = array("Q")
        self.at = 0  # Items before this index have been consumed.
        self.stamps = stamps

    def push(self, stamp: int, slot: int) -> None:
        """Append `slot` with its timestamp. Call `compact_if_needed` periodically."""
        self.items.append(stamp << SLOT_BITS | slot)

    def peek(self) -> int:
        """Return the first live slot without removing it, or -1 if there is none. This takes amortized O(1) time."""
        items, stamps, at, end = self.items, self.stamps, self.at, len(self.items)
        slot = -1
        while at < end:
            item = items[at]
            if stamps[item & SLOT_MASK] == item >> SLOT_BITS:
                slot = item & SLOT_MASK
                break
            at += 1
        self.at = at
        return slot

    def compact_if_needed(self, entries: int) -> None:
        """Compact the queue if it has well over twice `entries` items. This takes amortized O(1) time."""
        if len(self.items) > 2 * entries + _COMPACTION_SLACK:
            self.compact()

    def compact(self) -> None:
        """Drop stale and consumed items."""
        items = np.frombuffer(self.items, np.uint64)[self.at :]
        slots = (items & np.uint64(SLOT_MASK)).astype(np.int64)
        is_live = np.frombuffer(self.stamps, np.uint32)[slots] == items >> np.uint64(SLOT_BITS)
        self.items = array("Q", items[is_live].tobytes())
        self.at = 0

    def fill(self, slots: npt.NDArray[np.int64]) -> None:
        """Replace the contents with `slots`, sorted by timestamp."""
        stamps = np.frombuffer(self.stamps, np.uint32)[slots].astype(np.uint64)
        items = np.sort(stamps << np.uint64(SLOT_BITS) | slots.astype(np.uint64))
        self.items = array("Q", items.tobytes())
        self.at = 0

    def live_slots(self) -> list[int]:
        """Return all live slots in queue order."""
        pairs = ((item & SLOT_MASK, item >> SLOT_BITS) for item in self.items[self.at :])
        return [slot for slot, stamp in pairs if self.stamps[slot] == stamp]


def rebase_timestamps(times: array[int], by: int) -> None:
    """Subtract `by` from every timestamp in place, clamping at 1. Zero, which means never, is preserved."""
    values = np.frombuffer(times, np.uint32)
    moved = np.where(values > by, values - np.uint32(by), np.minimum(values, 1)).astype(np.uint32)
    del values  # An array cannot be resized while numpy holds a view of it.
    times[:] = array("I", moved.tobytes())
