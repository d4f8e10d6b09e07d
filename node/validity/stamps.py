"""Stamps order writes, and version vectors summarize which writes a node knows.

A stamp is `counter << 16 | writer`. The counter is a hybrid logical clock (Kulkarni et al., "Logical Physical Clocks",
OPODIS 2014), and the writer ID identifies the process that coordinated the write.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from ...protocol import messages
from ...protocol.messages import WRITERS_MAX

WRITER_BITS = 16
WRITER_MASK = (1 << WRITER_BITS) - 1


class StampVector:
    """A version vector: the highest stamp of each of the `WRITERS_MAX` most recent writers.

    `floor` stands in for older writers. A vector without `has_floor` omits them instead.
    """

    def __init__(self, *, has_floor: bool = True) -> None:
        self.floor = 0
        self.highest = 0
        self.changes = 0
        self._has_floor = has_floor
        self._stamps: dict[int, int] = {}

    def __iter__(self) -> Iterator[int]:
        return iter(self._stamps.values())

    def entry(self, stamp: int) -> int:
        """Return the highest recorded stamp from the same writer as `stamp`, or 0. The floor is ignored."""
        return self._stamps.get(stamp & WRITER_MASK, 0)

    def covers(self, stamp: int) -> bool:
        """Return whether `stamp` is at or below the floor or its writer's entry."""
        return stamp <= self.floor or stamp <= self.entry(stamp)

    def covers_all(self, other: StampVector) -> bool:
        """Return whether this vector dominates `other`."""
        return other.floor <= self.floor and all(map(self.covers, other))

    def add(self, stamp: int) -> None:
        """Raise the writer's entry to `stamp`, evicting the oldest writer if the vector is full."""
        if self.covers(stamp):
            return
        self._stamps[stamp & WRITER_MASK] = stamp
        self.highest = max(self.highest, stamp)
        self.changes += 1
        if len(self._stamps) > WRITERS_MAX:
            self._raise_floor(self._stamps.pop(min(self) & WRITER_MASK))

    def merge(self, packed: list[int]) -> None:
        """Take the element-wise maximum with the result of another vector's `pack`."""
        self._raise_floor(packed[0])
        for stamp in packed[1:]:
            self.add(stamp)

    def pack(self) -> list[int]:
        """Return the floor followed by the entries."""
        return [self.floor, *self]

    def _raise_floor(self, floor: int) -> None:
        """Treat all stamps up to `floor` as covered. Does nothing in a vector without a floor."""
        if self._has_floor and floor > self.floor:
            self.floor, self.highest = floor, max(self.highest, floor)
            self.changes += 1


@dataclass(frozen=True, slots=True)
class SyncVectors:
    """What one node knows about the writes of the cluster."""

    applied: StampVector = field(default_factory=StampVector)
    """This node has applied every write up to these stamps."""
    latest: StampVector = field(default_factory=StampVector)
    """The newest writes that this node has applied. Earlier ones may be missing."""
    discarded: StampVector = field(default_factory=lambda: StampVector(has_floor=False))
    """Some node has discarded the tombstones up to these stamps, because its table overflowed."""
    uploaded: StampVector = field(default_factory=StampVector)
    """The cloud tier reflects every write up to these stamps."""

    @classmethod
    def unpack(cls, packed: messages.Progress) -> SyncVectors:
        """Build the version vectors from the wire form that `pack` returns."""
        progress = cls()
        progress.merge(packed)
        return progress

    def pack(self) -> messages.Progress:
        """Return the wire form, omitting the entries of `latest` that `applied` already covers."""
        ahead = [self.latest.floor, *(stamp for stamp in self.latest if not self.applied.covers(stamp))]
        return messages.Progress(self.applied.pack(), ahead, self.discarded.pack(), self.uploaded.pack())

    def merge(self, packed: messages.Progress) -> None:
        """Take the element-wise maximum with each vector in `packed`."""
        self.applied.merge(packed.applied)
        self.latest.merge(packed.applied)
        self.latest.merge(packed.latest)
        self.discarded.merge(packed.discarded)
        self.uploaded.merge(packed.uploaded)

    def includes(self, other: SyncVectors) -> bool:
        """Return whether `other` knows of no write that this node lacks."""
        return self.applied.covers_all(other.applied) and self.latest.covers_all(other.latest)

    def missed(self, other: SyncVectors) -> list[int]:
        """Return the entries of `other.discarded` that include writes which this node never applied.

        No node's `applied` covers writes through older releases, or those whose coordinator crashed halfway. For
        these, `latest` decides.
        """
        return [
            stamp
            for stamp in other.discarded
            if not (self.latest.covers(stamp) and self.applied.covers(min(stamp, other.applied.entry(stamp))))
        ]
