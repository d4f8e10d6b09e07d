"""Rate limiting for worker restarts."""

from __future__ import annotations

# Loading a model occupies one or more cores and can read gigabytes from disk.
LOAD_FRACTION_MAX = 0.25
"""The maximum fraction of time spent loading the model, however often the worker crashes."""
LOAD_BURST = 4.0
"""The number of loads allowed without delay, enough for two images that each crash the worker twice."""


class RestartLimiter:
    """A leaky bucket that limits the fraction of time spent reloading the model."""

    def __init__(self) -> None:
        self.load_s = 0.0
        """The duration of the most recent load."""
        self._debt_s = 0.0  # Load time that has not yet drained from the bucket.
        self._updated_at = 0.0
        self._longest_s = 0.0  # The longest load still in the bucket. The first load reads the model from disk.

    def record_load(self, now: float, seconds: float) -> None:
        """Record a load attempt that took `seconds`, whether or not it succeeded."""
        debt_s = self._compute_debt_s(now)
        self._longest_s = max(self._longest_s, seconds) if debt_s else seconds
        self._debt_s = debt_s + seconds
        self._updated_at, self.load_s = now, seconds

    def compute_delay_s(self, now: float) -> float:
        """Return the number of seconds to wait before the next load."""
        return max(0.0, self._compute_debt_s(now) - LOAD_BURST * self._longest_s) / LOAD_FRACTION_MAX

    def _compute_debt_s(self, now: float) -> float:
        """Return the seconds of load time left in the bucket at `now`."""
        return max(0.0, self._debt_s - LOAD_FRACTION_MAX * (now - self._updated_at))
