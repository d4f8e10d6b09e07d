"""Tests for the circuit breaker, using a fake clock."""

from __future__ import annotations

import random

from edgecache.common.network.circuit_breaker import BreakerState, CircuitBreaker


def make_breaker() -> CircuitBreaker:
    return CircuitBreaker(random.Random(1))


def open_breaker(at: float, seed: int = 1) -> CircuitBreaker:
    breaker = CircuitBreaker(random.Random(seed))
    for _ in range(3):
        assert breaker.try_acquire(at)
        breaker.record_failure(at)
    return breaker


def test_opens_after_three_consecutive_failures() -> None:
    breaker = make_breaker()
    for outcome in (breaker.record_failure, breaker.record_failure):
        outcome(0.0)
        assert breaker.try_acquire(0.0)
    breaker.record_failure(0.0)
    assert not breaker.try_acquire(0.0)
    assert (breaker.state, breaker.times_opened) == (BreakerState.OPEN, 1)


def test_success_resets_failure_count() -> None:
    breaker = make_breaker()
    for _ in range(10):
        breaker.record_failure(0.0)
        breaker.record_failure(0.0)
        breaker.record_success()
    assert breaker.try_acquire(0.0)


def test_admits_one_trial_after_cooldown() -> None:
    breaker = open_breaker(at=10.0)
    assert not breaker.try_acquire(10.7)
    assert breaker.would_allow(11.3)
    assert breaker.try_acquire(11.3)
    assert not breaker.try_acquire(11.3)
    assert not breaker.would_allow(11.3)
    breaker.record_success()
    assert breaker.try_acquire(11.3)
    assert breaker.try_acquire(11.3)


def test_failed_trials_double_cooldown_up_to_limit() -> None:
    breaker, now, cooldowns = open_breaker(at=0.0), 0.0, []
    for _ in range(8):
        cooldowns.append(breaker.deadline() - now)
        now = breaker.deadline()
        assert breaker.try_acquire(now)
        breaker.record_failure(now)
    for cooldown, nominal in zip(cooldowns, (1, 2, 4, 8, 16, 32, 60, 60), strict=True):
        assert 0.8 * nominal <= cooldown <= 1.2 * nominal


def test_success_resets_cooldown() -> None:
    breaker = open_breaker(at=0.0)
    now = breaker.deadline()
    assert breaker.try_acquire(now)
    breaker.record_failure(now)  # The cooldown is now 2 s.
    assert breaker.try_acquire(breaker.deadline())
    breaker.record_success()
    for _ in range(3):
        breaker.record_failure(100.0)
    assert 0.8 <= breaker.deadline() - 100.0 <= 1.2


def test_late_failures_do_not_extend_cooldown() -> None:
    breaker = open_breaker(at=0.0)
    deadline = breaker.deadline()
    breaker.record_failure(0.5)
    breaker.record_failure(0.6)
    assert (breaker.deadline(), breaker.times_opened) == (deadline, 1)


def test_canceled_trial_admits_next_caller() -> None:
    breaker = open_breaker(at=0.0)
    assert breaker.try_acquire(2.0)
    breaker.record_cancellation(2.1)
    assert breaker.try_acquire(2.1)
    breaker.record_failure(2.2)
    assert not breaker.try_acquire(2.3)


def test_cancellation_leaves_breaker_closed() -> None:
    breaker = make_breaker()
    breaker.record_failure(0.0)
    breaker.record_failure(0.0)
    breaker.record_cancellation(0.0)
    assert breaker.try_acquire(0.0)
    breaker.record_failure(0.0)
    assert not breaker.try_acquire(0.0)


def test_a_late_success_closes_an_open_breaker() -> None:
    breaker = open_breaker(at=0.0)
    breaker.record_success()
    assert breaker.try_acquire(0.0)


def test_cooldown_is_jittered() -> None:
    assert len({open_breaker(0.0, seed).deadline() for seed in range(5)}) == 5
