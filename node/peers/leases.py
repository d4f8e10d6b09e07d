"""One encode per cluster: `Leases` decides which node may encode a missing key, and `LeaseDesk` has the others wait.

The owner of a key grants one node a lease to encode it (Gray and Cheriton, "Leases", SOSP 1989). It tells other nodes
that want the same features when to expect them; these wait, or encode themselves where waiting costs more. A lease
saves work, and no answer depends on it. So it needs no agreement: if two nodes both believe that they own a key, they
grant two leases, and the key is encoded twice.

A lease ends when the features come, when its holder gives it back, when the holder's connection is lost or it stops
answering (`lease_watch.py`), and when its time is up. No timer runs: the next node that claims the key after that gets
a new lease.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..members.ring import NodeId


# A lease lasts this many times the encode time that its holder expects; after that, the holder is taken for lost.
LEASE_FACTOR = 2.0
LEASE_S_MIN = 0.05
LEASE_S_MAX = 30.0
LEASES_MAX = 4096


@dataclass(frozen=True, slots=True)
class Grant:
    """The asking node may encode the key; no other node gets the lease for `lease_s`."""

    lease_s: float


@dataclass(frozen=True, slots=True)
class Busy:
    """Another node is encoding the key, and should be done in `expected_s`."""

    expected_s: float


@dataclass(frozen=True, slots=True)
class _Lease:
    holder: NodeId
    expected_at: float
    until: float


class Leases:
    """The leases that this node has granted, as the owner of keys. Pure."""

    def __init__(self) -> None:
        self._leases: dict[bytes, _Lease] = {}

    def __len__(self) -> int:
        return len(self._leases)

    def claim(self, now: float, key: bytes, claimant: NodeId, encode_s: float) -> Grant | Busy:
        """Grant `claimant`, which would take `encode_s`, the lease to make `key`, unless another node has it."""
        if (leased := self.held(now, key)) is not None and self._leases[key].holder != claimant:
            return leased
        lease_s = min(max(LEASE_FACTOR * encode_s, LEASE_S_MIN), LEASE_S_MAX)
        self._leases.pop(key, None)
        if len(self._leases) >= LEASES_MAX and not self._make_room(now):
            return Grant(0.0)  # not recorded: at worst the key is encoded twice
        self._leases[key] = _Lease(claimant, now + min(encode_s, lease_s), now + lease_s)
        return Grant(lease_s)

    def held(self, now: float, key: bytes) -> Busy | None:
        """When the encode of `key` should be done; None when no node has the lease.

        A holder that is late by x is expected to take x more.
        """
        lease = self._leases.get(key)
        if lease is None or now >= lease.until:
            return None
        return Busy(min(abs(lease.expected_at - now), lease.until - now))

    def holder(self, key: bytes) -> NodeId | None:
        """The node that has the lease to make `key`."""
        lease = self._leases.get(key)
        return None if lease is None else lease.holder

    def made(self, key: bytes) -> bool:
        """End the lease of `key`, whose features have come; whether there was one."""
        return self._leases.pop(key, None) is not None

    def release(self, key: bytes, holder: NodeId) -> bool:
        """End the lease of `holder`, which will not make `key` after all; whether it had the lease."""
        if (lease := self._leases.get(key)) is None or lease.holder != holder:
            return False
        del self._leases[key]
        return True

    def gone(self, holder: NodeId) -> list[bytes]:
        """End all leases of `holder`, which cannot be reached any more; returns their keys."""
        freed = [key for key, lease in self._leases.items() if lease.holder == holder]
        for key in freed:
            del self._leases[key]
        return freed

    def _make_room(self, now: float) -> bool:
        """Drop the leases that have run out; whether there is room now."""
        for key in [key for key, lease in self._leases.items() if now >= lease.until]:
            del self._leases[key]
        return len(self._leases) < LEASES_MAX
