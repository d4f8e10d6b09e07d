"""Tests for learning, expert selection and scene change detection in predictive LRU-K."""

from __future__ import annotations

import functools
import itertools
import random
from collections import OrderedDict
from collections.abc import Callable

import numpy as np
import pytest
from edgecache.node.eviction import forecast_lru_k, predictive_lru_k
from edgecache.node.eviction.forecast_lru_k import VECTORIZE_MIN, ForecastLRUK
from edgecache.node.eviction.frequency_sketch import key_digest
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.policy import EvictionHints, EvictionPolicy
from edgecache.node.eviction.predictive_lru_k import (
    FORECAST,
    LRU_CANDIDATES_MIN,
    QUEUES,
    RECENCY,
    WARMUP_WINDOWS,
    WINDOW,
    PredictiveLRUK,
    SceneChangeDetector,
)
from edgecache.node.eviction.reuse_predictor import ReusePredictor, quarter_octave, quarter_octaves
from edgecache.node.eviction.s3_fifo import S3FIFO
from edgecache.node.eviction.shadow import ShadowCache
from edgecache.node.eviction.slots import TIME_MAX

from tests.spies import isolate, watch

from .helpers import fill

CAPACITY = 200
SMALL_CAPACITY = 100


def hits(policy: EvictionPolicy[int], accesses: list[int]) -> float:
    store = ShadowCache(policy, CAPACITY)
    for key in accesses:
        store.access(key, 1)
    return store.hits


def paired_accesses(pairs: int = 3000) -> list[int]:
    """Return a trace in which every scene appears exactly twice, 50 scenes apart."""
    lag = 300
    return [key for now in range(pairs) for key in ((now, now - lag) if now >= lag else (now,))]


@pytest.mark.slow
def test_learns_that_entries_accessed_twice_never_return() -> None:
    accesses = paired_accesses()
    assert hits(LRU(), accesses) == 0
    assert hits(S3FIFO(CAPACITY), accesses) < 0.1 * len(accesses)
    assert hits(PredictiveLRUK(CAPACITY), accesses) > 0.12 * len(accesses)


def test_matches_lru_on_recency_workload() -> None:
    rng = random.Random(1)
    accesses = [now // 3 - int(rng.expovariate(1 / 120)) for now in range(6000)]
    assert hits(PredictiveLRUK(CAPACITY), accesses) > 0.98 * hits(LRU(), accesses)


def test_approaches_best_expert_without_learnable_pattern() -> None:
    rng = random.Random(2)
    accesses = [rng.randrange(1000) for _ in range(4000)]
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
    for key in range(1500):
        policy.admit(key)
        if len(policy) > CAPACITY:
            policy.evict()
    no_reuse_score = policy._forecast.score(policy._bins(policy._next_partition())).mean()
    for key in range(1500, 4000):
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
    accesses = [min(int(rng.paretovariate(0.5)), 2000) for _ in range(10_000)]
    early: PredictiveLRUK[int] = PredictiveLRUK(CAPACITY)
    late: PredictiveLRUK[int] = PredictiveLRUK(CAPACITY)
    late._now = late._turnover_at = TIME_MAX - 5000
    assert abs(hits(late, accesses) - hits(early, accesses)) < 0.01 * len(accesses)
    late.check()
    assert late._now < TIME_MAX - 5000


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
    policy: PredictiveLRUK[int] = PredictiveLRUK(5000)
    for key in range(12_500):
        if len(policy) == 5000:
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
    accesses = [key for now in range(3000) for key in ((now, now - lag) if now % 3 == 0 and now > lag else (now,))]
    store = ShadowCache(PredictiveLRUK[int](CAPACITY), CAPACITY)
    for key in accesses:
        store.access(key, 1, facts_of(int(key % 3 == 0)))
    return store.hits


@pytest.mark.slow
@pytest.mark.parametrize("facts_of", [stream_of, cost_of])
def test_learns_reuse_from_hints(facts_of: Callable[[int], EvictionHints]) -> None:
    # Hints give about 700 hits. Without them, it is 483 with the AVX2 code of numpy 2.4, and otherwise 593.
    assert hits_where(facts_of) > 1.15 * hits_where(no_hints)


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


def test_one_selection_of_the_lru_expert_serves_many_evictions(monkeypatch):
    policy = fill(PredictiveLRUK(100), 100)
    lead(policy, RECENCY)
    selections = watch(monkeypatch, isolate(monkeypatch, predictive_lru_k, "np"), "argsort")
    assert [policy.evict() for _ in range(LRU_CANDIDATES_MIN)] == list(range(LRU_CANDIDATES_MIN))
    assert selections.call_count == 1


@functools.cache
def make_trace(best):
    """Return 2,500 requests that suit one expert."""
    rng, scan = random.Random(0), itertools.count(10**6)
    if best == "lru":
        return [now // 3 - int(rng.expovariate(1 / 60)) for now in range(2500)]
    return [10**5 + rng.randrange(80) if rng.random() < 0.4 else next(scan) for _ in range(2500)]


def count_hits(store, trace):
    before = store.hits
    for key in trace:
        store.access(key, 1)
    return store.hits - before


@pytest.mark.slow
@pytest.mark.parametrize("phases", [("lru", "s3-fifo"), ("s3-fifo", "lru")])
def test_better_challenger_replaces_a_wrong_forecast_in_each_phase(monkeypatch, phases):
    monkeypatch.setattr(ReusePredictor, "score", lambda self, bins: -bins[4].astype(float))  # Evict the popular ones.
    policy = PredictiveLRUK(SMALL_CAPACITY)
    store = ShadowCache(policy, SMALL_CAPACITY)
    for best in phases:
        trace = make_trace(best)
        alone = {
            "lru": ShadowCache(LRU(), SMALL_CAPACITY),
            "s3-fifo": ShadowCache(S3FIFO(SMALL_CAPACITY), SMALL_CAPACITY),
        }
        for cache in store, *alone.values():
            count_hits(cache, trace[:1700])
        hits = count_hits(store, trace[1700:])
        assert (policy.counters()["leader"], policy.counters()["regret"]) == (best, 0)
        assert hits > 0.85 * count_hits(alone.pop(best), trace[1700:])
        assert hits > 1.05 * count_hits(alone.popitem()[1], trace[1700:])


def full_policy(capacity=SMALL_CAPACITY):
    policy = PredictiveLRUK(capacity)
    for key in range(capacity):
        policy.admit(key)
    return policy


def set_shadow_hits(policy, hits):
    policy._shadows.start()
    policy._shadows.accesses = 1000
    for shadow, count in zip(policy._shadows.shadows, hits, strict=True):
        shadow.hits = count


@pytest.mark.parametrize(
    ("hits", "leader", "regret"),
    [
        ((0, 0, 0), "forecast", 0),
        ((100, 107, 50), "forecast", 0.007),
        ((100, 109, 50), "lru", 0),
        ((100, 120, 130), "s3-fifo", 0),
        ((100, 130, 130), "s3-fifo", 0),
    ],
)
def test_challenger_must_be_clearly_better_than_the_forecast(hits, leader, regret):
    policy = full_policy()
    set_shadow_hits(policy, hits)
    policy.evict()
    assert policy.counters() == {"leader": leader, "regret": pytest.approx(regret), "scene_changes": 0}


@pytest.mark.parametrize("clock", [0, TIME_MAX - 150])
def test_leader_is_chosen_once_per_turnover(clock):
    policy = PredictiveLRUK(SMALL_CAPACITY)
    policy._now = clock
    store = ShadowCache(policy, SMALL_CAPACITY)
    count_hits(store, range(SMALL_CAPACITY + 1))
    assert policy.counters()["regret"] == 0
    set_shadow_hits(policy, (0, 100, 0))
    count_hits(store, range(1000, 1000 + SMALL_CAPACITY - 1))
    assert policy.counters()["leader"] == "forecast"
    count_hits(store, range(2000, 2051 if clock else 2001))
    assert policy.counters()["leader"] == "lru"


class Queues:
    """S3-FIFO as the expert runs it: sizes are counts, and a ghost lasts for two turnovers."""

    def __init__(self):
        self.small, self.main, self.used_at = OrderedDict(), OrderedDict(), {}

    def request(self, key, now):
        for queue in self.small, self.main:
            if key in queue:
                queue[key] = min(queue[key] + 1, 3)
                break
        else:
            is_ghost = now - self.used_at.get(key, -np.inf) <= 2 * (len(self.small) + len(self.main) + 1)
            (self.main if is_ghost else self.small)[key] = 0
        self.used_at[key] = now

    def remove(self, key):
        del (self.small if key in self.small else self.main)[key], self.used_at[key]

    def evict(self):
        while True:
            is_small = self.small and len(self.main) <= 0.9 * (len(self.small) + len(self.main))
            key, hits = (self.small if is_small else self.main).popitem(last=False)
            if hits < (2 if is_small else 1):
                return key
            self.main[key] = 0 if is_small else hits - 1


@pytest.mark.parametrize(
    ("leader", "clock"), [(RECENCY, 0), (RECENCY, TIME_MAX - 600), (QUEUES, 0), (QUEUES, TIME_MAX - 25)]
)
def test_leading_expert_evicts_as_its_algorithm_does(monkeypatch, leader, clock):
    monkeypatch.setattr(forecast_lru_k, "HISTORY_PER_ENTRY", 500)  # No ghost is lost.
    monkeypatch.setattr(predictive_lru_k, "LRU_CANDIDATES_MIN", 8)
    policy, queues, rng, ticks, resident = PredictiveLRUK(30), Queues(), random.Random(0), itertools.count(), set()
    policy._now = clock
    for step in range(1200):
        keys = [int(100 * rng.random() ** 2)]
        if step % 97 == 96:
            policy.hit_many(keys := rng.choices(sorted(resident), k=40))
            policy.check()
        elif keys[0] not in resident:
            if len(resident) == 30:
                victim = queues.evict() if leader == QUEUES else min(resident, key=queues.used_at.get)
                lead(policy, leader)
                assert policy.evict() == victim
                resident.remove(victim)
            policy.admit(keys[0])
            resident.add(keys[0])
        elif step % 10 == 0:
            for each in policy, queues, resident:
                each.remove(keys[0])
            continue
        else:
            policy.hit(keys[0])
        for key in keys:
            queues.request(key, next(ticks))


@pytest.mark.parametrize("leader", [FORECAST, RECENCY, QUEUES])
def test_forecast_trains_at_the_same_rate_under_any_leader(monkeypatch, leader):
    batches = []
    monkeypatch.setattr(ReusePredictor, "train", lambda self, bins, was_accessed: batches.append(bins))
    policy = PredictiveLRUK(SMALL_CAPACITY)
    lead(policy, leader)
    count_hits(ShadowCache(policy, SMALL_CAPACITY), range(7 * SMALL_CAPACITY))
    assert 18 <= len(batches) <= 21  # Each ranking selects a quarter of the entries.


def test_shadows_follow_hits_deletes_and_the_capacity():
    policy = full_policy(4)
    policy.evict()
    policy.admit(10)
    policy.admit(11)
    policy.hit(10)
    policy.remove(11)
    assert [(list(shadow), shadow.hits) for shadow in policy._shadows.shadows] == [([10], 1)] * 3
    policy.resize(1)
    policy.admit(12)
    assert [list(shadow) for shadow in policy._shadows.shadows] == [[12]] * 3


def test_ranked_keys_end_with_the_victims_that_are_still_valid():
    policy = PredictiveLRUK(20)
    for key in range(20):
        policy.admit(key, 2**key)  # An untrained forecast evicts the largest first.
    assert policy.evict() == 19
    policy.hit(17)
    policy.remove(16)
    assert policy.ranked_keys() == [17, *range(14, -1, -1), 15, 18]


# Scene changes


@pytest.mark.parametrize("source", ["hits", "misses"])
def test_scene_change_halves_the_rates_of_entries_and_ghosts(monkeypatch, source):
    policy = full_policy(20)
    ghost = policy.evict()
    kept, other = [key for key in range(20) if key in policy][:2]
    monkeypatch.setattr(SceneChangeDetector, "observe", lambda self, low_bytes: True)
    policy.hit(other) if source == "hits" else policy.admit(100)
    monkeypatch.undo()
    assert policy._rates[policy._slots.numbers[kept]] == 128
    assert policy._victims == []
    if source == "hits":
        assert 128 < policy._rates[policy._slots.numbers[other]] < 256  # The access came before the change.
    policy.admit(ghost)
    assert 256 < policy._rates[policy._slots.numbers[ghost]] < 256 + 128


def find_changes(scenes):
    """Return the windows in which a change is reported. Each has 8 buckets, starting at the number in `scenes`."""
    detector, rng = SceneChangeDetector(), random.Random(0)
    windows = ([int(scene + 8 * rng.random()) for _ in range(WINDOW)] for scene in scenes)
    return [number for number, window in enumerate(windows) if detector.observe(window)]


def test_detector_learns_its_baseline_at_startup_and_after_each_change():
    quiet = WARMUP_WINDOWS + 1
    assert find_changes([0] * (quiet - 1) + [20]) == []
    assert find_changes([0] * quiet + [20] * quiet + [40]) == [quiet, 2 * quiet]
    assert find_changes([0] * quiet + [20] * (quiet - 1) + [40]) == [quiet]


def test_detector_threshold_follows_the_volatility_of_the_workload():
    assert find_changes([0] * 20 + [1]) == [20]
    assert find_changes([0, 2] * 10 + [3]) == []
    assert find_changes([0, 2] * 10 + [30]) == [20]
    assert find_changes([0, 2] * 10 + [0] * 80 + [1]) == [100]


def test_change_is_reported_even_if_later_windows_arrive_with_it():
    detector = SceneChangeDetector()
    assert detector.observe([0] * 10 * WINDOW + [1] * 3 * WINDOW)
    assert detector.changes == 1


def test_borderline_reports_are_pinned():
    rng = random.Random(1)
    assert find_changes([20 * (step // 70) + 2 * rng.random() ** 8 for step in range(200)]) == [17, 40, 70, 140, 159]


def test_queues_stay_bounded_while_the_forecast_leads_and_unsampled_keys_are_ignored(monkeypatch):
    monkeypatch.setattr(predictive_lru_k, "SHADOW_ENTRIES", 2)
    policy = PredictiveLRUK(20)
    lead(policy, FORECAST)
    count_hits(ShadowCache(policy, 20), range(400))
    policy.check()
    assert len(policy._shadows.sampled) <= 4


def test_regret_is_zero_before_any_sampled_access():
    policy = full_policy(4)
    policy.evict()
    assert policy.counters()["regret"] == 0


def test_lru_expert_spares_a_candidate_that_is_read_after_the_clock_overflows():
    policy = PredictiveLRUK(10)
    policy._now = TIME_MAX - 11
    fill(policy, 10)
    lead(policy, RECENCY)
    assert policy.evict() == 0
    policy.hit(1)
    lead(policy, RECENCY)
    assert policy.evict() == 2


def test_s3_fifo_expert_keeps_its_order_through_several_overflows():
    policy = PredictiveLRUK(10)
    for key in range(3):
        policy._now = TIME_MAX - 3
        for part in range(4):
            policy.admit(4 * key + part)
    lead(policy, QUEUES)
    assert [policy.evict() for _ in range(12)][4:] == list(range(4, 12))


def test_s3_fifo_expert_circles_its_main_queue_until_an_entry_has_no_hits_left():
    policy = fill(PredictiveLRUK(3), 3)
    lead(policy, QUEUES)
    policy.hit_many([0, 0, 1, 1])
    assert policy.evict() == 2  # The others move to the main queue.
    policy.hit_many([0, 0, 0, 1, 1])
    assert policy.evict() == 1
