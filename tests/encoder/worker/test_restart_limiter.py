"""Tests for rate limiting worker restarts."""

from __future__ import annotations

import pytest
from edgecache.encoder.worker.restart_limiter import LOAD_FRACTION_MAX, RestartLimiter


@pytest.mark.parametrize("load_s", [0.2, 2.0, 60.0])
def test_restarts_are_throttled_after_initial_burst(load_s: float) -> None:
    restarts, now, waits = RestartLimiter(), 1000.0, []
    for _ in range(200):
        now += load_s
        restarts.record_load(now, load_s)
        waits.append(restarts.compute_delay_s(now))
        now += waits[-1]
    assert waits[:4] == [0, 0, 0, 0]
    assert 200 * load_s / (now - 1000) == pytest.approx(LOAD_FRACTION_MAX, rel=0.05)


def test_load_debt_drains_over_time() -> None:
    restarts = RestartLimiter()
    for _ in range(20):
        restarts.record_load(0, 10)
    assert restarts.compute_delay_s(0) > 0
    assert restarts.compute_delay_s(1000) == 0


def test_slow_first_load_does_not_delay_restarts() -> None:
    restarts = RestartLimiter()
    for load_s in (20.0, 0.5, 0.5, 0.5):
        restarts.record_load(0, load_s)
        assert restarts.compute_delay_s(0) == 0
