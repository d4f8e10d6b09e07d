"""Tracks recent hash rings so that keys can be found during rebalancing."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from .ring import NodeId, Ring

if TYPE_CHECKING:
    from .membership import Membership


# By then, a restarted process is back in the ring, and all members know of a death.
SETTLED_S = 10.0
# Slower nodes may still be moving keys after that, but then the directories show which node holds what.
FORMER_S = 120.0


@dataclass(frozen=True, slots=True)
class Change:
    """Keys are where the ring `before` puts them, and must move to where the ring `after` does."""

    before: Ring
    """Without the members that have restarted since, which have lost their memory."""
    after: Ring
    boots: Mapping[NodeId, str]
    """The boot of each other member in `after`."""
    version: int
    """The membership's version."""


class RingHistory:
    """Names the holders of a key on the ring of the present members, and on former rings while keys may still be there.

    A new ring counts only when it has stayed the same for some time, so that a device that restarts, or a split that
    heals at once, moves no keys. Until this node has moved its keys, and a little longer for slower nodes, it also asks
    the former holders of a key.
    """

    def __init__(self, membership: Membership, capacity_bytes: int, copies: int, now: Callable[[], float]) -> None:
        """`capacity_bytes`: as this node announces it, since all members must compute the same ring."""
        self._membership = membership
        self._capacity_bytes = capacity_bytes
        self._now = now
        self._ring = Ring({}, copies)
        self._ring_version = -1
        self._seen_version = -1
        self._changed_at: float | None = now()  # None: this node has moved its keys for the present ring
        self._placed: Ring | None = None  # the last ring for which this node has moved its keys
        self._placed_boots: Mapping[NodeId, str] = {}
        self._former: Ring | None = None  # the one before it
        self._former_until = 0.0

    # -- holders of a key -----------------------------------------------------------------------------------------

    def ring(self) -> Ring:
        """The ring of the present members, computed when they have changed."""
        if self._ring_version != self._membership.version:
            self._ring_version = self._membership.version
            capacities = {member.id: member.capacity_bytes for member in self._membership.in_ring()}
            capacities[self._membership.me] = self._capacity_bytes
            ring = Ring(capacities, self._ring.copies)
            if ring.virtual_nodes != self._ring.virtual_nodes:
                self._ring = ring
        return self._ring

    def placed_holders(self, key: bytes) -> tuple[NodeId, ...]:
        """The holders of `key` on the last ring for which this node has moved its keys; none before the first."""
        return self._placed.holders(key) if self._placed is not None else ()

    def unsettled_holders(self, key: bytes) -> tuple[NodeId, ...]:
        """The holders of `key` before the members changed; none once this node has moved its keys."""
        return () if self.is_settled else self.placed_holders(key)

    def former_holders(self, key: bytes) -> list[NodeId]:
        """The nodes that may still have `key` from before the members changed."""
        former = self._former.holders(key) if self._former is not None and self._now() < self._former_until else ()
        return list(dict.fromkeys((*self.unsettled_holders(key), *former)))

    # -- moving keys ----------------------------------------------------------------------------------------------

    @property
    def is_settled(self) -> bool:
        """Whether this node has moved its keys for the latest ring that `look` noticed."""
        return self._changed_at is None

    def look(self) -> None:
        """Notice whether the members have changed; called each second."""
        if self._membership.version != self._seen_version:
            self._seen_version, self._changed_at = self._membership.version, self._now()

    def due(self) -> Change | None:
        """The change for which keys must move now; None while members still change, or when no key moves."""
        if self._changed_at is None or self._now() - self._changed_at < SETTLED_S:
            return None
        ring = self.ring()
        boots = {member.id: member.boot for member in self._membership.in_ring()}
        if self._placed is None:
            before = ring.without(ring.nodes)
        else:
            restarted = [node for node, boot in boots.items() if self._placed_boots.get(node, boot) != boot]
            before = self._placed.without(restarted)
        change = Change(before, ring, boots, self._seen_version)
        if ring.virtual_nodes != before.virtual_nodes:
            return change
        self.finish(change)
        return None

    def is_current(self, change: Change) -> bool:
        """Whether the members are still those of `change`."""
        return change.version == self._seen_version

    def finish(self, change: Change) -> None:
        """This node has moved its keys for `change`."""
        if self._placed is not None and self._placed.virtual_nodes != change.after.virtual_nodes:
            self._former, self._former_until = self._placed, self._now() + FORMER_S
        self._placed, self._placed_boots, self._changed_at = change.after, change.boots, None

    def retry(self) -> None:
        """Make the same change due again in `SETTLED_S`, since some node did not answer."""
        self._changed_at = self._now()
