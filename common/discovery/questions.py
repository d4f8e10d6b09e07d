"""Schedules mDNS queries with exponential backoff, starting over after each network change.

RFC 6762, section 5.2 requires the interval to at least double, up to an hour. New nodes announce themselves, so queries
only find nodes whose announcement was lost or whose network has since been connected to this one.
"""

from __future__ import annotations

import random

# zeroconf's browser has already sent queries after 0, 1, 5 and 14 s.
FIRST_S = (30.0, 60.0)
PAUSE_MAX_S = 3600.0


class Questions:
    """Tracks when a node's next mDNS query is due."""

    def __init__(self, rng: random.Random, first_s: tuple[float, float] = FIRST_S) -> None:
        self._rng = rng
        self._first_s = first_s
        self._pause_s = 0.0
        self._due_at = 0.0

    def begin(self, now: float) -> None:
        """Restart from the initial interval. Call this when the network may have changed."""
        self._pause_s = self._rng.uniform(*self._first_s)
        self._due_at = now + self._pause_s

    def are_due(self, now: float) -> bool:
        """Return whether a query is due. If it is, schedule the next one after twice the interval."""
        if now < self._due_at:
            return False
        self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)
        self._due_at = now + self._pause_s
        return True
