"""One order for puts and deletes. This module does no I/O.

Every write gets a stamp and leaves a tombstone: (name, stamp). A tombstone supersedes every payload under that name
whose header has a lower stamp. A put is therefore a delete of all older values, plus a payload that carries the new
stamp. A name is a key, an image digest (all encoders) or the result of `clear_name` (all images).

Cache fills, such as features that a node encodes, leave no tombstone. They inherit the key's current stamp.

Tombstones are kept until the table overflows. Version vectors then reveal which nodes never saw the discarded ones.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from enum import IntEnum
from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import numpy as np

from ...protocol.keys import DIGEST_BYTES
from ...protocol.payload import ORDERED_STAMP_MIN, STAMP_MAX
from .stamp_table import Row, Selector, StampTable
from .stamps import WRITER_BITS, WRITER_MASK, StampVector, SyncVectors

if TYPE_CHECKING:
    from ...protocol.keys import FeatureKey
    from ...protocol.payload import Payload

TOMBSTONES_MAX = 1_100_000  # An overflow discards the oldest sixteenth, which leaves more than a million.
EARLY_MAX = 1024  # Writes that arrived before their predecessors. Beyond this, a sync closes the gap.
ENCODERS_MAX = 1024
# The wall clock only decides between writes that cannot see each other. Capping it leaves half of the counter's range,
# 21 years at 100 writes a second, however wrong a clock is.
TICKS_PER_S, WALL_S_MAX = 16, 2**32

_CLEAR_SUFFIX = sha256(b"edgecache clear").digest()
_T = TypeVar("_T")


def clear_name(encoder_name: str) -> bytes:
    """Return the name whose tombstone covers all versions of an encoder. Older releases relay it like any key."""
    return sha256(encoder_name.encode()).digest() + _CLEAR_SUFFIX


def is_clear(name: bytes) -> bool:
    """Return whether `name` came from `clear_name` and therefore covers a whole encoder."""
    return name[DIGEST_BYTES:] == _CLEAR_SUFFIX


class OrderedWrite(NamedTuple):
    """A stamped put or delete."""

    names: Sequence[bytes]
    stamp: int
    previous: int
    """The same writer's previous stamp, or 0. It lets receivers detect gaps."""
    deleted_by: str | None = None
    """The user who requested a delete, for the log. None for a put."""


class Change(IntEnum):
    """The kinds of table changes. These values are stored in the write log."""

    TOMBSTONE = 0
    OUTBOX_ADD = 1
    OUTBOX_REMOVE = 2


class WriteOrder:
    """One node's tombstones, logical clock and pending cloud changes."""

    def __init__(self, rng: random.Random, capacity: int = TOMBSTONES_MAX, *, has_cloud: bool = False) -> None:
        self.capacity = capacity
        self.tombstones = StampTable()
        self.outbox = StampTable()
        """The writes that this node has yet to apply to the cloud tier."""
        self.progress = SyncVectors()
        self.missed = StampVector(has_floor=False)
        """Writes that this node cannot replay to the cloud tier, because it never had their names or lost them."""
        self.clock = ORDERED_STAMP_MIN
        """The highest stamp observed so far."""
        self.recorded = 0
        """The number of tombstones added or raised since startup."""
        self.on_change: Callable[[Change, list[Row]], None] = lambda change, rows: None
        self._rng = rng
        self._has_cloud = has_cloud
        self._issued = 0
        self._adopted = StampVector(has_floor=False)
        self.writer: int | None = None
        """This process's writer ID, chosen at its first write."""
        self._early: dict[int, int] = {}  # Stamps by their predecessors.
        self._clear_names: dict[bytes, bytes] = {}  # By encoder digest.
        self._trimmed_at = 0  # The value of `progress.discarded.changes` that the table reflects.

    # Reading

    def stamp_of(self, key: FeatureKey) -> int:
        """Return the stamp of the last write that covers `key`, or 0."""
        if key.encoder.digest not in self._clear_names:
            _put_bounded(self._clear_names, key.encoder.digest, clear_name(key.encoder.name), ENCODERS_MAX)
        return self.stamp_of_packed(key.packed)

    def stamp_of_packed(self, key: bytes) -> int:
        """Return the last write stamp of a packed key. Clears count only for encoders that `stamp_of` has seen."""
        if not self.tombstones.buckets:
            return 0
        get, cleared = self.tombstones.get, self._clear_names.get(key[DIGEST_BYTES:])
        return max(get(key), get(key[:DIGEST_BYTES]), get(cleared) if cleared else 0)

    def encoders_under(self, name: bytes) -> list[bytes]:
        """Return the digests of the encoders that a clear of `name` covers, among those that `stamp_of` has seen."""
        return [encoder for encoder, cleared in self._clear_names.items() if cleared == name]

    def allows(self, payload: Payload) -> bool:
        """Return whether no known write supersedes `payload`."""
        return payload.stamp >= self.stamp_of(payload.key)

    def stamp_to_beat(self, name: bytes) -> int:
        """Return the highest stamp that any earlier write to `name` can have, as far as this node knows."""
        if is_clear(name):
            return self.clock
        if len(name) == DIGEST_BYTES:
            return max([self.horizon, *(stamp for _, stamp in self.tombstones.rows_under(name))])
        return max(self.horizon, self.stamp_of_packed(name))

    @property
    def horizon(self) -> int:
        """The highest stamp of any discarded tombstone, or 0."""
        return self.progress.discarded.highest

    # Writing

    def observe(self, stamp: int) -> None:
        """Advance the logical clock to at least `stamp`."""
        self.clock = max(self.clock, stamp)

    def issue(self, names: Sequence[bytes], wall_s: float, deleted_by: str | None = None) -> OrderedWrite:
        """Stamp a write to `names` that this node coordinates. The caller must `apply` it eventually.

        `wall_s` is the Unix time. `deleted_by` names the user who requested a delete, and is None for a put.
        """
        # Each process takes a new ID, since a power cut may have lost its predecessor's last stamps.
        while self.writer is None or (not self._issued and self.progress.latest.entry(self.writer)):
            self.writer = self._rng.getrandbits(WRITER_BITS)
        counter = max((self.clock >> WRITER_BITS) + 1, int(min(wall_s, WALL_S_MAX) * TICKS_PER_S))
        write = OrderedWrite(names, min(counter << WRITER_BITS | self.writer, STAMP_MAX), self._issued, deleted_by)
        self.clock = self._issued = write.stamp
        return write

    def apply(self, write: OrderedWrite) -> list[Row]:
        """Record a write received from its coordinator, and return the tombstones that are new."""
        new = self.record((name, write.stamp) for name in write.names)
        if self.progress.applied.covers(write.previous):
            self._advance(write.stamp)
        else:
            _put_bounded(self._early, write.previous, write.stamp, EARLY_MAX)
        return new

    def record(self, rows: Iterable[Row]) -> list[Row]:
        """Add (name, stamp) tombstones and advance the clock. Return the new ones, which also go to `on_change`."""
        new, last = [], -1
        for name, stamp in rows:
            if stamp != last:  # The rows of one write share their stamp.
                self.observe(last := stamp)
                self.progress.latest.add(stamp)
            if self.tombstones.raise_to(name, stamp):
                new.append((name, stamp))
                if stamp <= self.horizon and self.progress.discarded.covers(stamp):
                    self._trimmed_at = -1
        self.recorded += len(new)
        self._report(Change.TOMBSTONE, new)
        return new

    def replay(self, rows: Sequence[Row]) -> None:
        """Record the tombstones from the write log at startup."""
        self.tombstones.raise_many(rows)
        self.recorded += len(rows)
        self.progress.latest.merge(
            [0, *{stamp & WRITER_MASK: stamp for stamp in sorted({row[1] for row in rows})}.values()]
        )
        self.observe(self.progress.latest.highest)

    def _advance(self, stamp: int) -> None:
        """Mark `stamp` as applied, along with any successors that arrived out of order."""
        while stamp:
            self.progress.applied.add(stamp)
            stamp = self._early.pop(stamp, 0)

    def _report(self, change: Change, rows: list[Row]) -> None:
        """Pass changed `rows`, if there are any, to the `on_change` callback."""
        if rows:
            self.on_change(change, rows)

    # Anti-entropy

    def unknown_to(self, peer: SyncVectors) -> Selector:
        """Return a selector for the tombstones that `peer` may lack."""
        applied, latest = self.progress.applied, self.progress.latest
        lacks_old_writers = latest.floor > peer.latest.floor or applied.floor > peer.applied.floor
        known = np.full(WRITER_MASK + 1, peer.applied.floor if lacks_old_writers else STAMP_MAX, np.uint64)
        for stamp in latest:
            is_current = peer.latest.covers(stamp) and peer.applied.covers(applied.entry(stamp))
            known[stamp & WRITER_MASK] = stamp if is_current else peer.applied.entry(stamp)
        return lambda stamps: stamps > known[stamps & np.uint64(WRITER_MASK)]

    def compare(self, peer: SyncVectors) -> int:
        """Merge the discard and upload progress of `peer` into this node's, and advance the clock.

        Returns the highest discarded stamp that this node missed, or 0. The caller must drop every entry below it.
        """
        mine, missed = self.progress, self.progress.missed(peer)
        for stamp in missed:
            self.missed.add(stamp)
            mine.latest.add(stamp)
            mine.applied.add(min(stamp, peer.applied.entry(stamp)))
        mine.discarded.merge(peer.discarded.pack())
        mine.uploaded.merge(peer.uploaded.pack())
        self.observe(max(peer.latest.highest, self.horizon))
        return max(missed, default=0)

    def complete_sync(self, peer: SyncVectors) -> None:
        """Note that this node now has every tombstone that `peer` had."""
        self.progress.merge(peer.pack())
        for previous in list(filter(self.progress.applied.covers, self._early)):
            self._advance(previous)

    # Overflow

    @property
    def needs_trim(self) -> bool:
        """Whether the table is over capacity or may contain tombstones that peers have discarded."""
        return len(self.tombstones) > self.capacity or self._trimmed_at != self.progress.discarded.changes

    def trim(self) -> Iterator[None]:
        """Discard the oldest tombstones if the table is full, and those that peers discarded. Yields between slices.

        This node takes over the cloud changes of discarded writes that their coordinator has not confirmed.
        """
        discarded, table = self.progress.discarded, self.tombstones
        limits = np.zeros(WRITER_MASK + 1, np.uint64)
        if self._trimmed_at == discarded.changes and len(table) > self.capacity:
            limits[:] = table.nth_lowest(len(table) - self.capacity + self.capacity // 16 - 1)
        for stamp in discarded:
            limits[stamp & WRITER_MASK] = max(stamp, int(limits[stamp & WRITER_MASK]))
        changes = discarded.changes
        for rows, _ in table.scan(lambda stamps: stamps <= limits[stamps & np.uint64(WRITER_MASK)]):
            self.add_to_outbox(row for row in rows if not self.progress.uploaded.covers(row[1]))
            for name, stamp in rows:
                table.discard(name, stamp)
                discarded.add(stamp)
            yield
        self._trimmed_at = changes

    # Pending cloud changes

    def add_to_outbox(self, rows: Iterable[Row]) -> None:
        """Queue (name, stamp) changes for the cloud tier, if there is one. Overflow is recorded in `missed`."""
        new = []
        for name, stamp in rows if self._has_cloud else ():
            if len(self.outbox) >= TOMBSTONES_MAX and not self.outbox.get(name):
                self.missed.add(stamp)
            elif self.outbox.raise_to(name, stamp):
                new.append((name, stamp))
        self._report(Change.OUTBOX_ADD, new)

    def remove_from_outbox(self, name: bytes, up_to: int) -> None:
        """Mark the cloud change for `name` as complete, unless its stamp is higher than `up_to`."""
        if self.outbox.discard(name, up_to):
            self._report(Change.OUTBOX_REMOVE, [(name, up_to)])

    def adopt(self, live_writers: Container[int | None]) -> Iterator[None]:
        """Take over the unconfirmed cloud changes of processes that are gone. Yields between slices."""
        applied, uploaded = self.progress.applied, self.progress.uploaded
        orphans = [stamp for stamp in applied if stamp & WRITER_MASK not in live_writers and not uploaded.covers(stamp)]
        confirmed = np.full(WRITER_MASK + 1, STAMP_MAX, np.uint64)
        for stamp in orphans:
            confirmed[stamp & WRITER_MASK] = uploaded.entry(stamp)
        for rows, _ in self.tombstones.scan(lambda stamps: stamps > confirmed[stamps & np.uint64(WRITER_MASK)]):
            self.add_to_outbox(rows)
            yield
        self._adopted.merge([0, *orphans])

    def confirm_uploads(self) -> None:
        """Advance `progress.uploaded` for own, adopted and discarded writes, up to the oldest in the outbox."""
        progress = self.progress
        counter = (self.outbox.nth_lowest(0) >> WRITER_BITS) - 1 if len(self.outbox) else STAMP_MAX
        own = progress.applied.entry(self._issued) if self._issued else 0
        for stamp in (own, *self._adopted, *(() if self.needs_trim else progress.discarded)):
            if progress.uploaded.covers(self.missed.entry(stamp)):
                progress.uploaded.add(min(stamp, counter << WRITER_BITS | stamp & WRITER_MASK))

    @property
    def is_cloud_behind(self) -> bool:
        """Whether the cloud tier may hold values whose tombstones have been discarded."""
        return not self.progress.uploaded.covers_all(self.progress.discarded)

    def trusts_cloud(self, payload: Payload) -> bool:
        """Return whether a payload from the cloud tier that passes `allows` is safe to serve."""
        stamp = self.stamp_of(payload.key)
        if payload.stamp > stamp and not self.progress.uploaded.covers(stamp):
            return False  # Another cluster stamped it, and this cluster's write has not replaced it yet.
        return payload.stamp >= self.horizon or not self.is_cloud_behind


def _put_bounded(table: dict[_T, _T], key: _T, value: _T, length_max: int) -> None:
    """Insert an item, evicting the oldest one if `table` exceeds `length_max`."""
    table[key] = value
    if len(table) > length_max:
        del table[next(iter(table))]
