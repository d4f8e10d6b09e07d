"""Tests for the circuit breaker, using a fake clock."""

from __future__ import annotations

import random

from edgecache.common.network.circuit_breaker import BreakerState, CircuitBreaker


def breaker() -> CircuitBreaker:
    return CircuitBreaker(random.Random(1))


def opened(at: float, seed: int = 1) -> CircuitBreaker:
    made = CircuitBreaker(random.Random(seed))
    for _ in range(3):
        assert made.try_acquire(at)
        made.record_failure(at)
    return made


def test_opens_after_three_consecutive_failures() -> None:
    made = breaker()
    for outcome in (made.record_failure, made.record_failure):
        outcome(0.0)
        assert made.try_acquire(0.0)
    made.record_failure(0.0)
    assert not made.try_acquire(0.0)
    assert (made.state, made.times_opened) == (BreakerState.OPEN, 1)


def test_success_resets_failure_count() -> None:
    made = breaker()
    for _ in range(10):
        made.record_failure(0.0)
        made.record_failure(0.0)
        made.record_success()
    assert made.try_acquire(0.0)


def test_admits_one_trial_after_cooldown() -> None:
    made = opened(at=10.0)
    assert not made.try_acquire(10.7)
    assert made.would_allow(11.3)
    assert made.try_acquire(11.3)
    assert not made.try_acquire(11.3)
    assert not made.would_allow(11.3)
    made.record_success()
    assert made.try_acquire(11.3)
    assert made.try_acquire(11.3)


def test_failed_trials_double_cooldown_up_to_limit() -> None:
    made, now, pauses = opened(at=0.0), 0.0, []
    for _ in range(8):
        pauses.append(made.deadline() - now)
        now = made.deadline()
        assert made.try_acquire(now)
        made.record_failure(now)
    for pause, nominal in zip(pauses, (1, 2, 4, 8, 16, 32, 60, 60), strict=True):
        assert 0.8 * nominal <= pause <= 1.2 * nominal


def test_success_resets_cooldown() -> None:
    made = opened(at=0.0)
    now = made.deadline()
    assert made.try_acquire(now)
    made.record_failure(now)  # 2 s now
    assert made.try_acquire(made.deadline())
    made.record_success()
    for _ in range(3):
        made.record_failure(100.0)
    assert 0.8 <= made.deadline() - 100.0 <= 1.2


def test_late_failures_do_not_extend_cooldown() -> None:
    made = opened(at=0.0)
    deadline = made.deadline()
    made.record_failure(0.5)
    made.record_failure(0.6)
    assert (made.deadline(), made.times_opened) == (deadline, 1)


def test_canceled_trial_admits_next_caller() -> None:
    made = opened(at=0.0)
    assert made.try_acquire(2.0)
    made.record_cancellation(2.1)
    assert made.try_acquire(2.1)
    made.record_failure(2.2)
    assert not made.try_acquire(2.3)


def test_cancellation_leaves_breaker_closed() -> None:
    made = breaker()
    made.record_failure(0.0)
    made.record_failure(0.0)
    made.record_cancellation(0.0)
    assert made.try_acquire(0.0)
    made.record_failure(0.0)
    assert not made.try_acquire(0.0)


def test_a_late_success_closes_an_open_breaker() -> None:
    made = opened(at=0.0)
    made.record_success()
    assert made.try_acquire(0.0)


def test_cooldown_is_jittered() -> None:
    assert len({opened(0.0, seed).deadline() for seed in range(5)}) == 5
