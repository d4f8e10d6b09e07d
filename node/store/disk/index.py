"""Keeps in memory where each entry lies on disk, and picks the next to evict. Pure.

When a key is put again its old record stays in its slot until the new one is synced. Every freed slot is erased in two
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
from .history import USES_MAX, AccessHistory
from .slots import Place, Segment, Slots

if TYPE_CHECKING:
    from ...eviction.policy import EvictionPolicy
    from .segments import Loaded

# Memory per entry: key, entry, slot, dictionary, and S3-FIFO's own record (726 measured; 599 with LRU).
# That figure does not include the two integers of the label.
ENTRY_MEMORY_BYTES = 750
# After a start, so many entries or uses are entered at a time: for 5 ms. All take a second and more on a full disk.
LOADED_TOGETHER = 1000


@dataclass(slots=True, eq=False)
class Entry:
    """The place of a key's record."""

    place: Place
    data_bytes: int
    sequence: int
    stamp: int = 0
    created_s: int = 0

    @property
    def label(self) -> Label:
        return Label(self.stamp, self.created_s)


class DiskIndex:
    """The entries of one store, at most `entries_max`, in slots of segments of at most `capacity_bytes`."""

    def __init__(
        self, capacity_bytes: int, policy: EvictionPolicy[bytes], entries_max: int, uses_max: int = USES_MAX
    ) -> None:
        self.entries: dict[bytes, Entry] = {}
        self.slots = Slots(capacity_bytes)
        self.history = AccessHistory(uses_max=uses_max)
        self.evictions = 0
        self.on_drop: Callable[[bytes], None] | None = None
        """Called with each key that is lost."""
        self.to_erase: list[Place] = []
        """Free slots whose headers must still be wiped."""
        self.to_zero: dict[Place, None] = {}
        """Free slots that still contain data."""
        self._policy = policy
        self._entries_max = entries_max
        self._sequence = 0
        self._encoders: Counter[bytes] = Counter()  # entries per encoder, by its digest
        # Since the last sync: new entries, and old records of keys that were put again.
        self._unsynced: dict[bytes, Entry] = {}
        self._replaced: dict[bytes, list[Place]] = {}

    def load(self, segments: Iterable[Segment], kept: Iterable[Loaded], stale: Iterable[Place]) -> Iterator[None]:
        """Enter what was found on disk: records of distinct keys, oldest first, and stale slots to wipe.

        Yields after each `LOADED_TOGETHER`. Write nothing before the end.
        """
        for segment in segments:
            self.slots.add(segment)
        for number, (place, (key, sequence, data_bytes, _), label) in enumerate(kept, start=1):
            self.slots.occupy(place, key)
            self.entries[key] = Entry(place, data_bytes, sequence, *label)
            self._encoders[key[DIGEST_BYTES:]] += 1
            self._policy.admit(key, self.slots.shape(place.segment).slot_bytes)
            self._sequence = max(self._sequence, sequence)
            if number % LOADED_TOGETHER == 0:
                yield
        self.to_erase.extend(stale)
        self.to_zero.update(dict.fromkeys(self.to_erase))
        while len(self.entries) > self._entries_max:
            self.evict()

    def recall(self, uses: Iterable[int]) -> Iterator[None]:
        """Replay to the policy the uses before the restart: sequence numbers, in order. Yields as `load` does."""
        by_sequence = {entry.sequence: key for key, entry in self.entries.items()}
        kept = (sequence for sequence in uses if sequence in by_sequence)
        self.history = AccessHistory(kept, self.history.uses_max)
        for number, sequence in enumerate(tuple(self.history), start=1):
            self._policy.hit(by_sequence[sequence])
            if number % LOADED_TOGETHER == 0:
                yield

    # -- questions ----------------------------------------------------------------------------------------------

    @property
    def has_room(self) -> bool:
        """Whether it may hold another entry."""
        return len(self.entries) < self._entries_max

    def is_synced(self, key: bytes) -> bool:
        """Whether `key` is on disk and synced."""
        return key in self.entries and key not in self._unsynced

    def count_of(self, encoder: bytes) -> int:
        """The number of entries of an encoder, by the digest of its identity."""
        return self._encoders[encoder]

    def keys_of_image(self, digest: bytes) -> list[bytes]:
        """Every key of the image `digest`, of all encoders."""
        return [key for encoder in self._encoders if (key := digest + encoder) in self.entries]

    def by_worth(self) -> list[bytes]:
        """The keys, the most valuable first: by recent uses, then the unused ones, the newest first."""
        # In numpy, since requests wait meanwhile: 0.1 s for 178,000 entries, as a node with 1 GiB of memory may have.
        keys = list(self.entries)
        sequences = np.fromiter((entry.sequence for entry in self.entries.values()), np.int64, len(keys))
        order = np.lexsort((sequences, self.history.worth(sequences)))
        return [keys[at] for at in order[::-1].tolist()]

    def uses(self) -> Iterator[bytes]:
        """The keys by use, the oldest use first."""
        by_sequence = {entry.sequence: key for key, entry in self.entries.items()}
        return (by_sequence[sequence] for sequence in tuple(self.history) if sequence in by_sequence)

    # -- changes ------------------------------------------------------------------------------------------------

    def touch(self, key: bytes, now: float) -> None:
        """Count a use of `key`, here or in another tier. Ignored if the key is not here."""
        entry = self.entries.get(key)
        if entry is not None:
            self._policy.hit(key)
            self.history.used(entry.sequence, now)

    def next_sequence(self) -> int:
        """The number of the next record."""
        self._sequence += 1
        return self._sequence

    def admit(self, key: bytes, entry: Entry, now: float) -> None:
        """Enter a record that was written to its slot."""
        old = self.entries.get(key)
        if old is None:
            self._encoders[key[DIGEST_BYTES:]] += 1
        else:
            self._policy.remove(key)
            self._replaced.setdefault(key, []).append(old.place)
        self.entries[key] = self._unsynced[key] = entry
        self._policy.admit(key, self.slots.shape(entry.place.segment).slot_bytes)
        self.history.used(entry.sequence, now)

    def move(self, key: bytes, place: Place) -> None:
        """Note that a record was moved to `place`, and synced."""
        old = self.entries[key]
        self.entries[key] = Entry(place, old.data_bytes, old.sequence, *old.label)
        self.release([old.place])
        self._unsynced.pop(key, None)

    def evict(self) -> bool:
        """Drop the entry that the policy picks; False if there is none."""
        if not len(self._policy):
            return False
        key = self._policy.evict()
        self._forget(key)
        self.evictions += 1
        return True

    def drop(self, key: bytes) -> None:
        """Drop the entry of `key`, if there is one."""
        if key in self.entries:
            self._policy.remove(key)
            self._forget(key)

    def release(self, places: Iterable[Place]) -> None:
        """Free these slots, and schedule their erasure."""
        for place in places:
            self.slots.free(place)
            self.to_erase.append(place)
            self.to_zero[place] = None

    def taken(self, places: Iterable[Place]) -> set[Place]:
        """Cancel the erasure of slots that are about to get new records, and return those that still contain data."""
        written = set(places)
        self.to_erase = [place for place in self.to_erase if place not in written]
        reused = {place for place in written if place in self.to_zero}
        self.mark_zeroed(reused)
        return reused

    def next_to_zero(self, budget_bytes: int) -> list[Place]:
        """Return the slots that have waited longest to be zeroed, about `budget_bytes` in total."""
        places = []
        for place in self.to_zero:
            places.append(place)
            budget_bytes -= self.slots.shape(place.segment).slot_bytes
            if budget_bytes <= 0:
                break
        return places

    def mark_zeroed(self, places: Iterable[Place]) -> None:
        for place in places:
            del self.to_zero[place]

    def lose_segment(self, number: int) -> None:
        """A segment was deleted after its wanted entries moved."""
        self.slots.lose(number)
        self.to_erase = [place for place in self.to_erase if place.segment != number]
        self.to_zero = {place: None for place in self.to_zero if place.segment != number}
        for key, places in list(self._replaced.items()):
            self._replaced[key] = [place for place in places if place.segment != number]

    def begin_sync(self) -> tuple[dict[bytes, Entry], list[Place]]:
        """The new entries that the sync now starting makes durable, and the old records it makes superfluous."""
        unsynced, self._unsynced = self._unsynced, {}
        replaced, self._replaced = self._replaced, {}
        return unsynced, [place for places in replaced.values() for place in places]

    def _forget(self, key: bytes) -> None:
        encoder = key[DIGEST_BYTES:]
        self._encoders[encoder] -= 1
        if not self._encoders[encoder]:
            del self._encoders[encoder]
        self.release([self.entries.pop(key).place, *self._replaced.pop(key, ())])
        self._unsynced.pop(key, None)
        if self.on_drop is not None:
            self.on_drop(key)

    def check(self, writing: int = 0) -> None:
        """Assert that the bookkeeping is consistent; `writing` slots are taken for entries to come."""
        assert len(self._policy) == len(self.entries) <= self._entries_max
        self._policy.check()
        self.slots.check()
        held = {place: key for segment in self.slots.segments() for place, key in self.slots.occupants(segment.number)}
        assert self._encoders == Counter(key[DIGEST_BYTES:] for key in self.entries)
        assert all(held[entry.place] == key for key, entry in self.entries.items())
        replaced = sum(map(len, self._replaced.values()))
        assert len(held) == len(self.entries) + replaced + writing, (len(held), len(self.entries), replaced, writing)
