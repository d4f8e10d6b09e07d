"""The in-memory index of the disk tier, which locates entries and chooses eviction victims.

When a key is overwritten, its old record keeps its slot until the new one is synced. Every freed slot is erased in two
steps. Its header is wiped with the next batch, so that the entry cannot return after a restart. The rest is zeroed in
the background. This includes evicted entries, because a later delete could no longer find their bytes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from ....protocol.keys import DIGEST_BYTES
from ....protocol.payload import Label
from .history import ACCESSES_MAX, AccessHistory
from .slots import Segment, SlotLocation, SlotTable

if TYPE_CHECKING:
    from ...eviction.policy import EvictionPolicy
    from .segments import ScannedRecord

# Memory per entry: key, entry, slot, dictionary, and S3-FIFO's own record (726 measured; 599 with LRU).
# That figure does not include the two integers of the label.
ENTRY_MEMORY_BYTES = 750
# Entries or accesses loaded between yields at startup. A batch takes 5 ms, and a full disk takes a second or more.
LOAD_BATCH_SIZE = 1000


@dataclass(slots=True, eq=False)
class Entry:
    """The location and metadata of a key's record."""

    location: SlotLocation
    data_bytes: int
    sequence: int
    stamp: int = 0
    created_s: int = 0

    @property
    def label(self) -> Label:
        return Label(self.stamp, self.created_s)


class DiskIndex:
    """Maps up to `entries_max` keys to slots in segments that total at most `capacity_bytes`."""

    def __init__(
        self, capacity_bytes: int, policy: EvictionPolicy[bytes], entries_max: int, accesses_max: int = ACCESSES_MAX
    ) -> None:
        self.entries: dict[bytes, Entry] = {}
        self.slots = SlotTable(capacity_bytes)
        self.history = AccessHistory(accesses_max=accesses_max)
        self.evictions = 0
        self.on_drop: Callable[[bytes], None] | None = None
        """Called with each key that is evicted or dropped."""
        self.to_erase: list[SlotLocation] = []
        """Free slots whose headers must still be wiped."""
        self.to_zero: dict[SlotLocation, None] = {}
        """Free slots that still contain data."""
        self._policy = policy
        self._entries_max = entries_max
        self._sequence = 0
        self._encoders: Counter[bytes] = Counter()  # Entry counts by encoder digest.
        # Entries written since the last sync, and the records that they supersede.
        self._unsynced: dict[bytes, Entry] = {}
        self._replaced: dict[bytes, list[SlotLocation]] = {}

    def load(
        self, segments: Iterable[Segment], live: Iterable[ScannedRecord], stale: Iterable[SlotLocation]
    ) -> Iterator[None]:
        """Index the `live` records (one per key, oldest first) and schedule the `stale` slots for erasure.

        Yields after every `LOAD_BATCH_SIZE` records. Do not write to the store until the generator is exhausted.
        """
        for segment in segments:
            self.slots.add(segment)
        for number, (location, (key, sequence, data_bytes, _), label) in enumerate(live, start=1):
            self.slots.occupy(location, key)
            self.entries[key] = Entry(location, data_bytes, sequence, *label)
            self._encoders[key[DIGEST_BYTES:]] += 1
            self._policy.admit(key, self.slots.layout(location.segment).slot_bytes)
            self._sequence = max(self._sequence, sequence)
            if number % LOAD_BATCH_SIZE == 0:
                yield
        self.to_erase.extend(stale)
        self.to_zero.update(dict.fromkeys(self.to_erase))
        while len(self.entries) > self._entries_max:
            self.evict()

    def replay(self, accesses: Iterable[int]) -> Iterator[None]:
        """Replay saved accesses, given as sequence numbers, into the eviction policy. Yields between batches."""
        by_sequence = {entry.sequence: key for key, entry in self.entries.items()}
        live = (sequence for sequence in accesses if sequence in by_sequence)
        self.history = AccessHistory(live, self.history.accesses_max)
        for number, sequence in enumerate(tuple(self.history), start=1):
            self._policy.hit(by_sequence[sequence])
            if number % LOAD_BATCH_SIZE == 0:
                yield

    # Queries

    @property
    def has_space(self) -> bool:
        """Whether the number of entries is below the limit."""
        return len(self.entries) < self._entries_max

    def is_synced(self, key: bytes) -> bool:
        """Return whether `key` is on disk and synced."""
        return key in self.entries and key not in self._unsynced

    def count_of(self, encoder: bytes) -> int:
        """Return the number of entries for an encoder digest."""
        return self._encoders[encoder]

    def keys_of_image(self, digest: bytes) -> list[bytes]:
        """Return the keys for an image digest across all encoders."""
        return [key for encoder in self._encoders if (key := digest + encoder) in self.entries]

    def ranked_keys(self) -> list[bytes]:
        """Return the keys by descending access score, with newer entries first among ties."""
        # Use numpy because this blocks requests. It takes 0.1 s for the 178,000 entries that a 1 GiB node may have.
        keys = list(self.entries)
        sequences = np.fromiter((entry.sequence for entry in self.entries.values()), np.int64, len(keys))
        order = np.lexsort((sequences, self.history.score(sequences)))
        return [keys[at] for at in order[::-1].tolist()]

    def recent_accesses(self) -> Iterator[bytes]:
        """Iterate over the keys of recent accesses, oldest first."""
        by_sequence = {entry.sequence: key for key, entry in self.entries.items()}
        return (by_sequence[sequence] for sequence in tuple(self.history) if sequence in by_sequence)

    # Updates

    def touch(self, key: bytes, now: float) -> None:
        """Record an access to `key` in any tier. Unknown keys are ignored."""
        entry = self.entries.get(key)
        if entry is not None:
            self._policy.hit(key)
            self.history.record(entry.sequence, now)

    def next_sequence(self) -> int:
        """Allocate and return the next record sequence number."""
        self._sequence += 1
        return self._sequence

    def admit(self, key: bytes, entry: Entry, now: float) -> None:
        """Index a newly written record. Any previous record keeps its slot until the next sync."""
        old = self.entries.get(key)
        if old is None:
            self._encoders[key[DIGEST_BYTES:]] += 1
        else:
            self._policy.remove(key)
            self._replaced.setdefault(key, []).append(old.location)
        self.entries[key] = self._unsynced[key] = entry
        self._policy.admit(key, self.slots.layout(entry.location.segment).slot_bytes)
        self.history.record(entry.sequence, now)

    def move(self, key: bytes, location: SlotLocation) -> None:
        """Point `key` at its synced copy in `location` and free the old slot."""
        old = self.entries[key]
        self.entries[key] = Entry(location, old.data_bytes, old.sequence, *old.label)
        self.release([old.location])
        self._unsynced.pop(key, None)

    def evict(self) -> bool:
        """Evict the policy's next victim. Returns False if the index is empty."""
        if not len(self._policy):
            return False
        key = self._policy.evict()
        self._remove_entry(key)
        self.evictions += 1
        return True

    def drop(self, key: bytes) -> None:
        """Remove `key` if it is present, schedule the erasure of its slots and call `on_drop`."""
        if key in self.entries:
            self._policy.remove(key)
            self._remove_entry(key)

    def release(self, locations: Iterable[SlotLocation]) -> None:
        """Free these slots, and schedule their erasure."""
        for location in locations:
            self.slots.free(location)
            self.to_erase.append(location)
            self.to_zero[location] = None

    def cancel_erasure(self, locations: Iterable[SlotLocation]) -> set[SlotLocation]:
        """Cancel the erasure of slots that are about to get new records, and return those that still contain data."""
        written = set(locations)
        self.to_erase = [location for location in self.to_erase if location not in written]
        reused = {location for location in written if location in self.to_zero}
        self.mark_zeroed(reused)
        return reused

    def next_to_zero(self, budget_bytes: int) -> list[SlotLocation]:
        """Return the slots that have waited longest to be zeroed, about `budget_bytes` in total."""
        locations = []
        for location in self.to_zero:
            locations.append(location)
            budget_bytes -= self.slots.layout(location.segment).slot_bytes
            if budget_bytes <= 0:
                break
        return locations

    def mark_zeroed(self, locations: Iterable[SlotLocation]) -> None:
        """Remove slots from the zeroing backlog."""
        for location in locations:
            del self.to_zero[location]

    def remove_segment(self, number: int) -> None:
        """Discard all references to a segment that has been drained and deleted."""
        self.slots.remove_segment(number)
        self.to_erase = [location for location in self.to_erase if location.segment != number]
        self.to_zero = {location: None for location in self.to_zero if location.segment != number}
        for key, locations in list(self._replaced.items()):
            self._replaced[key] = [location for location in locations if location.segment != number]

    def begin_sync(self) -> tuple[dict[bytes, Entry], list[SlotLocation]]:
        """Return and reset (unsynced entries by key, superseded slots). Pass the slots to `release` after the sync."""
        unsynced, self._unsynced = self._unsynced, {}
        replaced, self._replaced = self._replaced, {}
        return unsynced, [location for locations in replaced.values() for location in locations]

    def _remove_entry(self, key: bytes) -> None:
        """Remove `key`, free all its slots and call `on_drop`. The caller updates the policy."""
        encoder = key[DIGEST_BYTES:]
        self._encoders[encoder] -= 1
        if not self._encoders[encoder]:
            del self._encoders[encoder]
        self.release([self.entries.pop(key).location, *self._replaced.pop(key, ())])
        self._unsynced.pop(key, None)
        if self.on_drop is not None:
            self.on_drop(key)

    def check(self, writing: int = 0) -> None:
        """Assert the index invariants, allowing for `writing` slots reserved by writes in flight."""
        assert len(self._policy) == len(self.entries) <= self._entries_max
        self._policy.check()
        self.slots.check()
        occupied = {
            location: key for segment in self.slots.segments() for location, key in self.slots.occupants(segment.number)
        }
        assert self._encoders == Counter(key[DIGEST_BYTES:] for key in self.entries)
        assert all(occupied[entry.location] == key for key, entry in self.entries.items())
        replaced = sum(map(len, self._replaced.values()))
        assert len(occupied) == len(self.entries) + replaced + writing, (
            len(occupied),
            len(self.entries),
            replaced,
            writing,
        )
