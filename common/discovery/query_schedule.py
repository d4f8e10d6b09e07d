"""Schedules mDNS queries with exponential backoff, starting over after each network change.

RFC 6762, section 5.2 requires the interval to at least double, up to an hour. New nodes announce themselves, so queries
only find nodes whose announcement was lost or whose network has since been connected to this one.
"""

from __future__ import annotations

import random

# zeroconf's browser has already sent queries after 0, 1, 5 and 14 s.
INITIAL_INTERVAL_S = (30.0, 60.0)
INTERVAL_MAX_S = 3600.0


class QuerySchedule:
    """Tracks when a node's next mDNS query is due."""

    def __init__(self, rng: random.Random, initial_interval_s: tuple[float, float] = INITIAL_INTERVAL_S) -> None:
        self._rng = rng
        self._initial_interval_s = initial_interval_s
        self._interval_s = 0.0
        self._due_at = 0.0

    def reset(self, now: float) -> None:
        """Restart from the initial interval. Call this when the network may have changed."""
        self._interval_s = self._rng.uniform(*self._initial_interval_s)
        self._due_at = now + self._interval_s

    def poll(self, now: float) -> bool:
        """Return whether a query is due. If it is, schedule the next one after twice the interval."""
        if now < self._due_at:
            return False
        self._interval_s = min(2 * self._interval_s, INTERVAL_MAX_S)
        self._due_at = now + self._interval_s
        return True
