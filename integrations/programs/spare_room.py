"""Decides whether a node has free room that training may fill."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

FULL_SHARE: Final = 0.9  # A disk first evicts at about 0.94 of its capacity, and memory a few percent below all of it.
# Other towers and programs see the same room, so each takes only this share of it before it asks the node again.
GRANT_SHARE: Final = 1 / 8
CHECK_INTERVAL_S: Final = 10.0


class SpareRoom:
    """The part of a node's free room that one model may fill until its next check. It does no I/O."""

    def __init__(self) -> None:
        self._free_bytes = 0
        self._taken_bytes = 0
        self._expires_at = -math.inf
        self._first_evictions: int | None = None

    def needs_check(self, now: float) -> bool:
        return now >= self._expires_at or self._taken_bytes > GRANT_SHARE * self._free_bytes

    def record_check(self, now: float, stats: Mapping[str, Any] | None) -> None:
        """Learn from the body of GET /v1/stats, which is None if the node has peers or did not answer."""
        self._expires_at = now + CHECK_INTERVAL_S
        self._taken_bytes = 0
        self._free_bytes = 0
        if stats is None:
            return
        tier = select_tier(stats)
        evictions = tier.get("evictions", 0)
        if self._first_evictions is None:
            self._first_evictions = evictions
        # A disk also evicts when its index or its file system is full, which its bytes do not show.
        if evictions > self._first_evictions or tier.get("opening") or tier.get("degraded"):
            return
        used_bytes = tier["used_bytes"] + tier.get("queued_bytes", 0)
        self._free_bytes = max(0, int(FULL_SHARE * tier["capacity_bytes"]) - used_bytes)

    def take(self, size_bytes: int) -> bool:
        """Count an entry against the room, or return False if it does not fit."""
        if self._taken_bytes + size_bytes > self._free_bytes:
            return False
        self._taken_bytes += size_bytes
        return True


def select_tier(stats: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the figures of a node's disk, or those of its memory if it has no disk."""
    disk: Mapping[str, Any] = stats.get("tiers", {}).get("disk", {})
    return disk if disk.get("capacity_bytes") else stats
