"""A circuit breaker for calls to a peer or an object store (Nygard, "Release It!", 2007).

A service that is down costs every caller a timeout, and all retries hit it as soon as it recovers. The breaker
therefore opens after `FAILURES_MAX` consecutive failures and rejects all calls. After a cooldown it admits one trial
call. Success closes the breaker, and failure doubles the cooldown.
"""

from __future__ import annotations

import random

from ...compat import StrEnum

# A single lost packet is normal. Three consecutive failures indicate an outage.
FAILURES_MAX = 3
COOLDOWN_INITIAL_S = 1.0
COOLDOWN_MAX_S = 60.0
# Cooldowns vary by this fraction so that the nodes of a fleet do not all retry at the same moment.
JITTER = 0.2


class BreakerState(StrEnum):
    CLOSED = "closed"
    """All calls are allowed."""
    OPEN = "open"
    """All calls are rejected."""
    HALF_OPEN = "half-open"
    """One trial call is in flight."""


class CircuitBreaker:
    """Rejects calls to a service that keeps failing.

    Call `try_acquire` before each call. Report every admitted call exactly once with `record_success`, `record_failure`
    or `record_cancellation`.
    """

    def __init__(self, rng: random.Random) -> None:
        self.state = BreakerState.CLOSED
        self.times_opened = 0
        self._rng = rng
        self._failures = 0
        self._cooldown_s = COOLDOWN_INITIAL_S
        self._open_until = 0.0

    def try_acquire(self, now: float) -> bool:
        """Return whether a call may proceed. The first caller after a cooldown is admitted as the only trial call."""
        if self.state is BreakerState.OPEN and now >= self._open_until:
            self.state = BreakerState.HALF_OPEN
            return True
        return self.state is BreakerState.CLOSED

    def would_allow(self, now: float) -> bool:
        """Return whether `try_acquire` would succeed, without changing any state."""
        return self.state is BreakerState.CLOSED or (self.state is BreakerState.OPEN and now >= self._open_until)

    def deadline(self) -> float:
        """Return the time at which an open breaker admits the next trial call."""
        return self._open_until

    def record_success(self) -> None:
        """Record a successful call and close the breaker. A "not found" response counts as a success."""
        self.state = BreakerState.CLOSED
        self._failures = 0
        self._cooldown_s = COOLDOWN_INITIAL_S

    def record_failure(self, now: float) -> None:
        """Record a call that failed or timed out, and open the breaker if it was a trial or reached the threshold."""
        self._failures += 1
        if self.state is BreakerState.HALF_OPEN:
            self._cooldown_s = min(2 * self._cooldown_s, COOLDOWN_MAX_S)
        elif self.state is BreakerState.OPEN or self._failures < FAILURES_MAX:
            return  # A call that started before the breaker opened does not extend the cooldown.
        self.state = BreakerState.OPEN
        self.times_opened += 1
        self._open_until = now + self._cooldown_s * self._rng.uniform(1 - JITTER, 1 + JITTER)

    def record_cancellation(self, now: float) -> None:
        """Record a call that ended without a result. If it was the trial call, admit the next caller instead."""
        if self.state is BreakerState.HALF_OPEN:
            self.state = BreakerState.OPEN
            self._open_until = now
