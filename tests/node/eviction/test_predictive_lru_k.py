"""Tests for learning, expert selection and scene change detection in predictive LRU-K."""

from __future__ import annotations

import functools
import random
from collections.abc import Callable

import numpy as np
import pytest
from edgecache.node.eviction.forecast_lru_k import VECTORIZE_MIN, ForecastLRUK
from edgecache.node.eviction.frequency_sketch import key_digest
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.policy import EvictionHints, EvictionPolicy
from edgecache.node.eviction.predictive_lru_k import (
    FORECAST,
    QUEUES,
    RECENCY,
    WINDOW,
    PredictiveLRUK,
    SceneChangeDetector,
)
from edgecache.node.eviction.reuse_predictor import ReusePredictor, quarter_octave, quarter_octaves
from edgecache.node.eviction.s3_fifo import S3FIFO
from edgecache.node.eviction.shadow import ShadowCache
from edgecache.node.eviction.slots import TIME_MAX

CAPACITY = 200


def hits(policy: EvictionPolicy[int], accesses: list[int]) -> float:
    store = ShadowCache(policy, CAPACITY)
    for key in accesses:
        store.access(key, 1)
    return store.hits


def paired_accesses(pairs: int = 6000) -> list[int]:
    """Return a trace in which every scene appears exactly twice, 50 scenes apart."""
    lag = 300
    return [key for now in range(pairs) for key in ((now, now - lag) if now >= lag else (now,))]


def test_learns_that_entries_accessed_twice_never_return() -> None:
    accesses = paired_accesses()
    assert hits(LRU(), accesses) == 0
    assert hits(S3FIFO(CAPACITY), accesses) < 0.1 * len(accesses)
    assert hits(PredictiveLRUK(CAPACITY), accesses) > 0.12 * len(accesses)


def test_matches_lru_on_recency_workload() -> None:
    rng = random.Random(1)
    accesses = [now // 3 - int(rng.expovariate(1 / 120)) for now in range(12_000)]
    assert hits(PredictiveLRUK(CAPACITY), accesses) > 0.98 * hits(LRU(), accesses)


def test_approaches_best_expert_without_learnable_pattern() -> None:
    rng = random.Random(2)
    accesses = [rng.randrange(1000) for _ in range(10_000)]
    assert hits(PredictiveLRUK(CAPACITY), accesses) > 0.95 * hits(LRU(), accesses)


def test_entry_accessed_after_ranking_is_not_evicted() -> None:
    policy: ForecastLRUK[int] = ForecastLRUK()
    for key in range(CAPACITY):
        policy.admit(key)
    policy.evict()
    victim = policy._slots.keys[policy._victims[-1]]
    assert victim is not None
    policy.hit(victim)
    assert victim not in [policy.evict() for _ in policy._victims[:-1]]


def test_readmitted_entry_regains_history() -> None:
    policy: ForecastLRUK[int] = ForecastLRUK()
    for key in range(CAPACITY):
        policy.admit(key)
    for _ in range(3):
        policy.hit(7)
    while 7 in policy:
        policy.evict()
    policy.admit(7)
    assert policy._counts[policy._slots.numbers[7]] == 5


def test_learns_from_accesses_to_evicted_entries() -> None:
    policy: ForecastLRUK[int] = ForecastLRUK()
    for key in range(3000):
        policy.admit(key)
        if len(policy) > CAPACITY:
            policy.evict()
    no_reuse_score = policy._forecast.score(policy._bins(policy._next_partition())).mean()
    for key in range(3000, 9000):
        for access in (key, key - 300):
            if access in policy:
                policy.hit(access)
                continue
            policy.admit(access)
            if len(policy) > CAPACITY:
                policy.evict()
    assert policy._forecast.score(policy._bins(policy._next_partition())).mean() > no_reuse_score


def test_survives_clock_overflow() -> None:
    rng = random.Random(5)
    accesses = [min(int(rng.paretovariate(0.5)), 2000) for _ in range(20_000)]
    early: PredictiveLRUK[int] = PredictiveLRUK(CAPACITY)
    late: PredictiveLRUK[int] = PredictiveLRUK(CAPACITY)
    late._now = late._turnover_at = TIME_MAX - 10_000
    assert abs(hits(late, accesses) - hits(early, accesses)) < 0.01 * len(accesses)
    late.check()
    assert late._now < TIME_MAX - 10_000


@pytest.mark.parametrize("leader", [FORECAST, RECENCY, QUEUES])
def test_any_leader_may_take_over_at_any_time(leader: int) -> None:
    policy: PredictiveLRUK[int] = PredictiveLRUK(CAPACITY)
    rng = random.Random(leader)
    store = ShadowCache(policy, CAPACITY)
    for now in range(10_000):
        if now % 500 == 0:
            policy._leader = (leader + now // 500) % 3
        store.access(min(int(rng.paretovariate(0.5)), 2000), 1)
        if now % 1000 == 0:
            policy.check()
    assert store.hits > 3000


def test_ranked_keys_orders_by_recency_with_victims_last() -> None:
    policy: PredictiveLRUK[int] = PredictiveLRUK(CAPACITY)
    for key in range(CAPACITY):
        policy.admit(key)
    policy.evict()
    policy.hit(50)
    order = policy.ranked_keys()
    assert sorted(order) == [key for key in range(CAPACITY) if key in policy]
    assert order[0] == 50
    assert policy.evict() == order[-1]


def test_larger_entries_are_evicted_first() -> None:
    policy: ForecastLRUK[int] = ForecastLRUK()
    for key in range(CAPACITY):
        policy.admit(key, 19_000 if key % 2 else 151_000)
    assert all(policy.evict() % 2 == 0 for _ in range(CAPACITY // 10))


def lead(policy: PredictiveLRUK[int], leader: int) -> None:
    policy._leader, policy._turnover_at = leader, 1 << 40


def test_matches_lru_when_lru_leads() -> None:
    rng = random.Random(6)
    accesses = [min(int(rng.paretovariate(0.5)), 2000) for _ in range(10_000)]
    policy: PredictiveLRUK[int] = PredictiveLRUK(CAPACITY)
    lead(policy, RECENCY)
    assert hits(policy, accesses) == hits(LRU(), accesses)


def test_approximates_s3_fifo_when_s3_fifo_leads() -> None:
    rng = random.Random(7)
    accesses = [min(int(rng.paretovariate(0.5)), 2000) for _ in range(20_000)]
    policy: PredictiveLRUK[int] = PredictiveLRUK(CAPACITY)
    lead(policy, QUEUES)
    assert abs(hits(policy, accesses) / hits(S3FIFO(CAPACITY), accesses) - 1) < 0.03


def test_shadow_sample_size_is_bounded() -> None:
    policy: PredictiveLRUK[int] = PredictiveLRUK(20_000)
    for key in range(50_000):
        if len(policy) == 20_000:
            policy.evict()
        policy.admit(key)
    policy.check()
    assert all(800 < len(shadow) < 2400 for shadow in policy._shadows.shadows)


def test_a_forecast_separates_entries_with_different_outcomes() -> None:
    forecast = ReusePredictor()
    count = 64
    gaps = np.array([10, 5000] * (count // 2))
    zeros = np.zeros(count, np.uint8)
    rates = np.ones(count)
    codes = np.array([quarter_octave(gap) for gap in gaps.tolist()], np.uint8)
    bins = forecast.quantize(
        np.full(count, 20), (codes, zeros, zeros), np.full(count, 2, np.uint8), rates, turnover=1000
    )
    for _ in range(100):
        forecast.train(bins, gaps == 10)
    scores = forecast.score(bins)
    assert scores[gaps == 10].min() > 1
    assert scores[gaps == 5000].max() < -1


def stream_of(kind: int) -> EvictionHints:
    return EvictionHints(stream=kind)


def cost_of(kind: int) -> EvictionHints:
    return EvictionHints(cost_ms=100.0 if kind else 3.0)


def no_hints(kind: int) -> EvictionHints:
    return EvictionHints()


@functools.cache
def hits_where(facts_of: Callable[[int], EvictionHints]) -> float:
    """Every third entry returns once, after more than a turnover, and only its hints identify it."""
    lag = 189
    accesses = [key for now in range(6000) for key in ((now, now - lag) if now % 3 == 0 and now > lag else (now,))]
    store = ShadowCache(PredictiveLRUK[int](CAPACITY), CAPACITY)
    for key in accesses:
        store.access(key, 1, facts_of(int(key % 3 == 0)))
    return store.hits


@pytest.mark.parametrize("facts_of", [stream_of, cost_of])
def test_learns_reuse_from_hints(facts_of: Callable[[int], EvictionHints]) -> None:
    assert hits_where(facts_of) > 1.2 * hits_where(no_hints)


def test_batched_accesses_match_individual_accesses() -> None:
    rng = random.Random(9)
    batched: PredictiveLRUK[int] = PredictiveLRUK(CAPACITY)
    individual: PredictiveLRUK[int] = PredictiveLRUK(CAPACITY)
    for key in range(CAPACITY):
        batched.admit(key)
        individual.admit(key)
    for _ in range(20):
        accesses = [min(int(rng.paretovariate(0.5)), CAPACITY - 1) for _ in range(rng.randrange(VECTORIZE_MIN, 200))]
        batched.hit_many(accesses)
        batched._flush_accesses()
        for access in accesses:
            individual.hit(access)
            individual._flush_accesses()
    assert (batched._gaps, batched._counts, batched._flags) == (individual._gaps, individual._counts, individual._flags)
    assert batched._last == individual._last
    assert np.allclose(batched._rates, individual._rates, atol=256)  # One access is 256, and each step rounds down.


def test_vectorized_quarter_octaves_match_scalar() -> None:
    edges = [int(2 ** (code / 4)) + offset for code in range(128) for offset in (0, 1)]
    numbers = [0, *edges, 2**32 - 1]
    assert quarter_octaves(np.array(numbers)).tolist() == [quarter_octave(number) for number in numbers]


def test_detector_reports_only_scene_changes() -> None:
    rng = random.Random(8)
    scenes = SceneChangeDetector()
    steady = [key_digest(min(int(rng.paretovariate(0.8)), 500)) for _ in range(30 * WINDOW)]
    assert not any(scenes.observe([digest & 0xFF]) for digest in steady)
    others = [key_digest(1000 + min(int(rng.paretovariate(0.8)), 500)) for _ in range(3 * WINDOW)]
    assert [scenes.observe([digest & 0xFF]) for digest in others].count(True) == 1
    assert scenes.changes == 1
