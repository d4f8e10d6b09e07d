"""Tests for the circuit breaker, using a fake clock."""

from __future__ import annotations

import random

from edgecache.common.network.breaker import Breaker, BreakerState


def breaker() -> Breaker:
    return Breaker(random.Random(1))


def opened(at: float, seed: int = 1) -> Breaker:
    made = Breaker(random.Random(seed))
    for _ in range(3):
        assert made.allows(at)
        made.failed(at)
    return made


def test_opens_after_three_consecutive_failures() -> None:
    made = breaker()
    for outcome in (made.failed, made.failed):
        outcome(0.0)
        assert made.allows(0.0)
    made.failed(0.0)
    assert not made.allows(0.0)
    assert (made.state, made.times_opened) == (BreakerState.OPEN, 1)


def test_success_resets_failure_count() -> None:
    made = breaker()
    for _ in range(10):
        made.failed(0.0)
        made.failed(0.0)
        made.succeeded()
    assert made.allows(0.0)


def test_admits_one_trial_after_cooldown() -> None:
    made = opened(at=10.0)
    assert not made.allows(10.7)
    assert made.would_allow(11.3)
    assert made.allows(11.3)
    assert not made.allows(11.3)
    assert not made.would_allow(11.3)
    made.succeeded()
    assert made.allows(11.3)
    assert made.allows(11.3)


def test_failed_trials_double_cooldown_up_to_limit() -> None:
    made, now, pauses = opened(at=0.0), 0.0, []
    for _ in range(8):
        pauses.append(made.deadline() - now)
        now = made.deadline()
        assert made.allows(now)
        made.failed(now)
    for pause, nominal in zip(pauses, (1, 2, 4, 8, 16, 32, 60, 60), strict=True):
        assert 0.8 * nominal <= pause <= 1.2 * nominal


def test_success_resets_cooldown() -> None:
    made = opened(at=0.0)
    now = made.deadline()
    assert made.allows(now)
    made.failed(now)  # 2 s now
    assert made.allows(made.deadline())
    made.succeeded()
    for _ in range(3):
        made.failed(100.0)
    assert 0.8 <= made.deadline() - 100.0 <= 1.2


def test_late_failures_do_not_extend_cooldown() -> None:
    made = opened(at=0.0)
    deadline = made.deadline()
    made.failed(0.5)
    made.failed(0.6)
    assert (made.deadline(), made.times_opened) == (deadline, 1)


def test_canceled_trial_admits_next_caller() -> None:
    made = opened(at=0.0)
    assert made.allows(2.0)
    made.gave_up(2.1)
    assert made.allows(2.1)
    made.failed(2.2)
    assert not made.allows(2.3)


def test_cancellation_leaves_breaker_closed() -> None:
    made = breaker()
    made.failed(0.0)
    made.failed(0.0)
    made.gave_up(0.0)
    assert made.allows(0.0)
    made.failed(0.0)
    assert not made.allows(0.0)


def test_a_late_success_closes_an_open_breaker() -> None:
    made = opened(at=0.0)
    made.succeeded()
    assert made.allows(0.0)


def test_cooldown_is_jittered() -> None:
    assert len({opened(0.0, seed).deadline() for seed in range(5)}) == 5
