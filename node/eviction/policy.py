"""The interface between a store and its eviction policy.

A full store calls `evict` until there is space and then calls `admit`. A policy cannot reject a new entry, but it can
evict that entry next, at the cost of one entry's space. This keeps the store simple and each policy close to its paper.

Policies hold keys and statistics, never payloads. They are deterministic regardless of PYTHONHASHSEED, and they measure
time with a logical clock that counts accesses. This package uses the following terms:

- A *resident* entry is currently in the store.
- A *ghost* is the retained history of an evicted entry.
- A *turnover* is a period of as many accesses as there are resident entries.
- A *gap* is the time between two consecutive accesses to an entry.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar, runtime_checkable

# Nodes use bytes as keys, and traces use integers.
Key = TypeVar("Key", bound=Hashable)


class EvictionHints(NamedTuple):
    """Optional information about an entry that a policy may use to rank it."""

    cost_ms: float | None = None  # The time needed to produce the entry again after a miss.
    sketch: int | None = None  # A SimHash of the features (`feature_sketch.py`).
    stream: int | None = None  # The stream that first requested the entry, such as a camera number.
    hour: int | None = None  # The hour of arrival, from 0 to 23.


NO_HINTS = EvictionHints()


class EvictionPolicy(Protocol[Key]):
    """Chooses which entries a store evicts. Sizes and capacity share a unit, either bytes or entries."""

    def __len__(self) -> int:
        """Return the number of resident entries."""

    def __contains__(self, key: object) -> bool:
        """Return whether `key` is resident. Ghosts do not count."""

    def hit(self, key: Key) -> None:
        """Record an access to a resident key."""

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add a key that is not yet resident. The policy may ignore `hints`."""

    def evict(self) -> Key:
        """Choose a victim, remove it and return its key. The policy must not be empty."""

    def remove(self, key: Key) -> None:
        """Remove a resident key that was deleted, invalidated or replaced."""

    def resize(self, capacity: int) -> None:
        """Set the capacity. The store then calls `evict` until its contents fit."""

    def check(self) -> None:
        """Assert that the bookkeeping is consistent, and that every bound holds."""


@runtime_checkable
class SupportsBatchHits(Protocol):
    """A policy that records accesses faster in batches."""

    def hit_many(self, keys: Sequence[Any]) -> None:
        """Record accesses to resident keys in order."""


@runtime_checkable
class SupportsRanking(Protocol):
    """A policy that can order all its entries."""

    def ranked_keys(self) -> Sequence[Any]:
        """Return the resident keys, most valuable first."""


@runtime_checkable
class SupportsSketches(Protocol):
    """A policy that uses `EvictionHints.sketch` for each entry it admits."""

    wants_sketches: bool


@runtime_checkable
class SupportsCounters(Protocol):
    """A policy with counters of its own."""

    def counters(self) -> Mapping[str, Any]:
        """Return counters for GET /v1/stats, such as `k`, `leader` and `regret`."""
