"""Decides when a node asks for others by mDNS: soon after a change of its network, then less and less often. Pure.

RFC 6762, 5.2: the intervals between questions at least double, up to an hour. Newcomers announce themselves, so
questions only find nodes whose announcement was lost, or those of another network that was connected to this one.
"""

from __future__ import annotations

import random

# Before that, zeroconf's browser asks after 0, 1, 5 and 14 s.
FIRST_S = (30.0, 60.0)
PAUSE_MAX_S = 3600.0


class Questions:
    """The times of one node's questions."""

    def __init__(self, rng: random.Random, first_s: tuple[float, float] = FIRST_S) -> None:
        self._rng = rng
        self._first_s = first_s
        self._pause_s = 0.0
        self._due_at = 0.0

    def begin(self, now: float) -> None:
        """Start again with short intervals, since the network may have changed."""
        self._pause_s = self._rng.uniform(*self._first_s)
        self._due_at = now + self._pause_s

    def are_due(self, now: float) -> bool:
        """Whether to ask now; if so, the next question is due after twice the interval."""
        if now < self._due_at:
            return False
        self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)
        self._due_at = now + self._pause_s
        return True
