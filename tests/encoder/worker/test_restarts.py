"""Tests for rate limiting worker restarts."""

from __future__ import annotations

import pytest
from edgecache.encoder.worker.restarts import LOADING_SHARE, Restarts


@pytest.mark.parametrize("load_s", [0.2, 2.0, 60.0])
def test_restarts_are_throttled_after_initial_burst(load_s: float) -> None:
    restarts, now, waits = Restarts(), 1000.0, []
    for _ in range(200):
        now += load_s
        restarts.loaded(now, load_s)
        waits.append(restarts.wait_s(now))
        now += waits[-1]
    assert waits[:4] == [0, 0, 0, 0]
    assert 200 * load_s / (now - 1000) == pytest.approx(LOADING_SHARE, rel=0.05)


def test_load_debt_drains_over_time() -> None:
    restarts = Restarts()
    for _ in range(20):
        restarts.loaded(0, 10)
    assert restarts.wait_s(0) > 0
    assert restarts.wait_s(1000) == 0


def test_slow_first_load_does_not_delay_restarts() -> None:
    restarts = Restarts()
    for load_s in (20.0, 0.5, 0.5, 0.5):
        restarts.loaded(0, load_s)
        assert restarts.wait_s(0) == 0
