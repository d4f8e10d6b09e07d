"""Decides when a measurement has run for long enough."""

from __future__ import annotations

import time

DEFAULT_DURATION_S = 20.0  # Long enough for a board without a fan to start throttling.
RUNS_MIN = 3


def is_time_up(started: float, duration_s: float, runs: int) -> bool:
    """Return whether to stop a measurement that began at the `perf_counter` time `started`.

    A short `duration_s` still gets `RUNS_MIN` runs. An encoder that takes minutes for each gets one.
    """
    elapsed_s = time.perf_counter() - started
    if runs < RUNS_MIN:
        return runs > 0 and elapsed_s > max(duration_s, DEFAULT_DURATION_S)
    return elapsed_s > duration_s
