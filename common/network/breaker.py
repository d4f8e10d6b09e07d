"""Decides whether to ask a peer or store that failed lately. Pure.

A store or peer that is down costs each caller a timeout, and all retries hit it the moment it is back. After
FAILURES_MAX failures in a row the breaker opens: nobody asks. After a pause one caller may try: if that succeeds, all
may ask again; if not, the next pause is twice as long. (Nygard, "Release It!", 2007.)
"""

from __future__ import annotations

import random
from enum import StrEnum

# One lost packet is the weather; three answers missing in a row are not.
FAILURES_MAX = 3
PAUSE_FIRST_S = 1.0
PAUSE_MAX_S = 60.0
# Each pause varies by this share, so that a fleet does not come back in one instant.
JITTER = 0.2


class BreakerState(StrEnum):
    """What callers may do."""

    CLOSED = "closed"
    """Everybody may ask."""
    OPEN = "open"
    """Nobody may ask."""
    HALF_OPEN = "half-open"
    """One caller is trying."""


class Breaker:
    """Call `allows` before each call, and end each allowed call by one `succeeded`, `failed` or `gave_up`."""

    def __init__(self, rng: random.Random) -> None:
        self.state = BreakerState.CLOSED
        self.times_opened = 0
        self._rng = rng
        self._failures = 0
        self._pause_s = PAUSE_FIRST_S
        self._open_until = 0.0

    def allows(self, now: float) -> bool:
        """Whether to make a call now. True once when a pause ends: that caller tries for all."""
        if self.state is BreakerState.OPEN and now >= self._open_until:
            self.state = BreakerState.HALF_OPEN
            return True
        return self.state is BreakerState.CLOSED

    def would_allow(self, now: float) -> bool:
        """Whether `allows` would say yes; changes nothing, and no call has to follow."""
        return self.state is BreakerState.CLOSED or (self.state is BreakerState.OPEN and now >= self._open_until)

    def deadline(self) -> float:
        """When an open breaker lets the next caller try."""
        return self._open_until

    def succeeded(self) -> None:
        """A call was answered. "Not here" is an answer too."""
        self.state = BreakerState.CLOSED
        self._failures = 0
        self._pause_s = PAUSE_FIRST_S

    def failed(self, now: float) -> None:
        """A call failed, or took too long."""
        self._failures += 1
        if self.state is BreakerState.HALF_OPEN:
            self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)
        elif self.state is BreakerState.OPEN or self._failures < FAILURES_MAX:
            return  # the call began before the breaker opened: no reason for a longer pause
        self.state = BreakerState.OPEN
        self.times_opened += 1
        self._open_until = now + self._pause_s * self._rng.uniform(1 - JITTER, 1 + JITTER)

    def gave_up(self, now: float) -> None:
        """A call ended without a result, as when its caller went away. A trial is left to the next caller."""
        if self.state is BreakerState.HALF_OPEN:
            self.state = BreakerState.OPEN
            self._open_until = now
