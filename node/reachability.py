"""Decides whether a node can reach enough of its cluster to be certain of a miss."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from .inconclusive import InconclusiveMiss
from .members.isolation_detector import REJOIN_GRACE_S

if TYPE_CHECKING:
    from .members.roster import Roster
    from .persistent_state import PersistentState
    from .store.tiered_store import TieredStore


class Reachability:
    """Knows whether there may be members that this node has not met or cannot reach."""

    def __init__(
        self,
        name: str,
        store: TieredStore,
        roster: Roster,
        persistence: PersistentState,
        now: Callable[[], float],
        *,
        is_cloud: bool,
    ) -> None:
        self._name = name
        self._store = store
        self._roster = roster
        self._persistence = persistence
        self._now = now
        self._is_cloud = is_cloud
        self._bootstrap_deadline = now() + REJOIN_GRACE_S

    def miss_error(self) -> InconclusiveMiss | None:
        """Return the reason why a miss is inconclusive if this node is starting or isolated, otherwise None."""
        if not self._store.is_disk_readable and self._persistence.has_caught_up.is_set():
            return InconclusiveMiss(f"the disk of {self._name} is not open yet")
        if self._is_cloud:  # It has no members.
            return None
        contact, now = self._roster.isolation, self._now()
        is_bootstrapping = (
            now < self._bootstrap_deadline and self._roster.membership.size == 1 and bool(self._persistence.peers())
        )
        if is_bootstrapping or not self._persistence.has_caught_up.is_set():
            return InconclusiveMiss(f"{self._name} has just started, and no other node has responded yet")
        if contact.is_offline(now):
            return InconclusiveMiss(f"{self._name} has no network", is_persistent=True)
        if contact.is_isolated(now):
            is_alone = self._roster.membership.size == 1
            return InconclusiveMiss(f"no other node responds to {self._name}", is_persistent=is_alone)
        return None
