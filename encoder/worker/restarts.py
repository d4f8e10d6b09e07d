"""Rate limiting for worker restarts."""

from __future__ import annotations

# Loading a model occupies one or more cores and can read gigabytes from disk.
LOADING_SHARE = 0.25
"""The maximum fraction of time spent loading the model, however often the worker crashes."""
LOADS_AT_ONCE = 4.0
"""The number of loads allowed without delay, enough for two images that each crash the worker twice."""


class Restarts:
    """A leaky bucket that limits the fraction of time spent reloading the model."""

    def __init__(self) -> None:
        self.load_s = 0.0
        """The duration of the most recent load."""
        self._owed_s = 0.0  # Load time that has not yet drained from the bucket.
        self._since = 0.0
        self._longest_s = 0.0  # The longest load still in the bucket. The first load reads the model from disk.

    def loaded(self, now: float, seconds: float) -> None:
        """Record a load attempt that took `seconds`, whether or not it succeeded."""
        debt_s = self._owed(now)
        self._longest_s = max(self._longest_s, seconds) if debt_s else seconds
        self._owed_s = debt_s + seconds
        self._since, self.load_s = now, seconds

    def wait_s(self, now: float) -> float:
        """Return the number of seconds to wait before the next load."""
        return max(0.0, self._owed(now) - LOADS_AT_ONCE * self._longest_s) / LOADING_SHARE

    def _owed(self, now: float) -> float:
        """Return the seconds of load time left in the bucket at `now`."""
        return max(0.0, self._owed_s - LOADING_SHARE * (now - self._since))
