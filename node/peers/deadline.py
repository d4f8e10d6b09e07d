"""How long a lookup waits for unresponsive nodes. Gets, `has` and batches share this rule.

A deadline limits silence, not work: a peer that is sending data is never abandoned (`protocol/connection.py`). Only a
timeout that the client chose (`query.py`), or the time of its own model, interrupts a transfer.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ...protocol.messages import PEER_WAIT_FRACTION
from .inconclusive import WAIT_DEFAULT_S, ConcurrentWrite, InconclusiveMiss
from .peers import FETCH_TIMEOUT_S, NO_WAIT_S

_T = TypeVar("_T")

# The minimum time allowed for peers, so that healthy ones do not appear hung. A LAN responds in a few milliseconds.
SILENCE_MIN_S = 0.04
# Retries use exponential backoff with a factor of 1.5.
BACKOFF_INITIAL_S, BACKOFF_MAX_S = 0.1, 0.5
ATTEMPTS_MAX = 8  # Immediate attempts to find a key that keeps being overwritten.
PEER_WAIT_MIN_S = 0.01  # Even the fastest model leaves a busy peer on a cable the time to respond.


def peer_wait_s(model_s: float | None) -> float:
    """Return how long a client whose model takes `model_s` waits for peers before it would rather compute."""
    return math.inf if model_s is None else max(PEER_WAIT_MIN_S, PEER_WAIT_FRACTION * model_s)


class LeftToRace(Exception):
    """A lookup has stopped waiting for peers, because the upload that follows searches them while it is encoded."""


class Deadline:
    """The time that one lookup may spend on nodes that do not respond."""

    __slots__ = ("_now", "_retry_until", "_timeout_s", "_wait_s", "first_byte_by", "is_patient", "model_s")

    def __init__(
        self,
        now: Callable[[], float],
        wait_s: float | None = None,
        timeout_s: float | None = None,
        model_s: float | None = None,
        first_byte_by: float | None = None,
    ) -> None:
        """Retry for `wait_s`. With None, the default applies and persistent errors are not retried.

        With a `wait_s` of 0, there is one attempt, in which a peer may be silent for `timeout_s`, or else `NO_WAIT_S`.
        """
        self.model_s = model_s
        """How long the client would need to compute the features itself."""
        self.first_byte_by = first_byte_by
        """Before an upload, when to give up on a key that no peer lists or has begun to send (`LeftToRace`)."""
        self._now = now
        self._wait_s = wait_s
        self._timeout_s = NO_WAIT_S if timeout_s is None else timeout_s
        self._retry_until = now() + (WAIT_DEFAULT_S if wait_s is None else wait_s)
        self.is_patient = wait_s != 0
        """Whether to query peers that are already known to be unresponsive."""

    def silence_s(self) -> float:
        """Return how long a peer that is queried now may stay silent."""
        if self._wait_s is None:
            return FETCH_TIMEOUT_S
        return self.remaining_silence_s()

    def remaining_silence_s(self) -> float:
        """Return how long a peer that is queried now may stay silent without prolonging the lookup's wait."""
        remaining_s = self._retry_until - self._now() if self.is_patient else self._timeout_s
        return min(FETCH_TIMEOUT_S, max(SILENCE_MIN_S, remaining_s))

    def record_progress(self) -> None:
        """Allow a retry after an attempt that received features, even if their transfer used up the default wait."""
        if self._wait_s is None:
            self._retry_until = max(self._retry_until, self._now() + FETCH_TIMEOUT_S)

    async def retry(
        self, attempt: Callable[[], Awaitable[_T]], sleep: Callable[[float], Awaitable[object]] = asyncio.sleep
    ) -> _T:
        """Return the result of `attempt`, retrying with backoff while it raises `InconclusiveMiss` and time is left."""
        backoff_s, attempts = BACKOFF_INITIAL_S, 0
        while True:
            attempts += 1
            try:
                return await attempt()
            except InconclusiveMiss as error:
                if isinstance(error, ConcurrentWrite) and attempts < ATTEMPTS_MAX:
                    continue
                if self._now() >= self._retry_until or (error.is_persistent and self._wait_s is None):
                    raise
            await sleep(min(backoff_s, max(0.0, self._retry_until - self._now())))
            backoff_s = min(1.5 * backoff_s, BACKOFF_MAX_S)
