"""Records the writes to one key and decides which read results are legal.

The rules use only what a client could observe, plus the injected faults. They know nothing about write stamps.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field


@dataclass(slots=True, eq=False)
class RecordedWrite:
    """A put of a numbered value, or a delete if `value` is None."""

    value: int | None
    coordinator: int
    started_at: float
    acknowledged_at: float = math.inf
    is_durable: bool = False
    witnesses: set[int] = field(default_factory=set)
    """The devices that the coordinator could reach, except those that lost power right afterwards."""
    replicas: set[int] = field(default_factory=set)
    """The devices that stored the value and have had no excuse to lose it."""

    def precedes(self, other: RecordedWrite) -> bool:
        """Return whether `other` must win: it started later and reached a device that knew of this write."""
        return self.acknowledged_at < other.started_at and not self.witnesses.isdisjoint(other.witnesses)

    def __str__(self) -> str:
        action = "delete" if self.value is None else f"put {self.value}"
        return f"{action} via n{self.coordinator} from {self.started_at:.3f} to {self.acknowledged_at:.3f} s"


class History:
    """The writes to one key, in the order in which they started."""

    def __init__(self) -> None:
        self.writes: list[RecordedWrite] = []

    def check_read(self, value: int, device: int, started_at: float) -> str | None:
        """Return why a read on `device` must not have returned `value`, or None if the result is legal."""
        source = next((write for write in self.writes if write.value == value), None)
        if source is None:
            return f"n{device} returned {value}, which was never written to this key"
        for later in self._successors(source):
            if later.acknowledged_at < started_at and device in later.witnesses:
                return f"stale read: n{device} returned ({source}) after ({later})"
        return None

    def check_settled(self, values: list[int | None]) -> str | None:
        """Return why the devices of a healed, idle cluster must not return `values`, or None if they may."""
        winners = [write for write in self.writes if not any(self._successors(write))]
        expected = "; ".join(map(str, winners))
        if len(set(values)) > 1:
            return f"divergence: the devices return {values} after ({expected})"
        if values[0] is None:
            is_lost = winners and all(write.replicas for write in winners)
            return f"lost write: no device returns ({expected})" if is_lost else None
        if all(write.value != values[0] for write in winners):
            return f"stale read: all devices return {values[0]} after ({expected})"
        return None

    def _successors(self, write: RecordedWrite) -> Iterator[RecordedWrite]:
        """Iterate over the writes that must win over `write`, newest first."""
        return filter(write.precedes, reversed(self.writes))
