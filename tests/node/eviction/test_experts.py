"""Predictive LRU-K follows whichever of its three experts has lately been best."""

import functools
import itertools
import random
from collections import OrderedDict

import numpy as np
import pytest
from edgecache.node.eviction import forecast_lru_k, predictive_lru_k
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.predictive_lru_k import (
    FORECAST,
    QUEUES,
    RECENCY,
    WARMUP_WINDOWS,
    WINDOW,
    PredictiveLRUK,
    SceneChangeDetector,
)
from edgecache.node.eviction.reuse_predictor import ReusePredictor
from edgecache.node.eviction.s3_fifo import S3FIFO
from edgecache.node.eviction.shadow import ShadowCache
from edgecache.node.eviction.slots import TIME_MAX

from .test_predictive_lru_k import lead

CAPACITY = 100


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


@pytest.mark.parametrize("phases", [("lru", "s3-fifo"), ("s3-fifo", "lru")])
def test_better_challenger_replaces_a_wrong_forecast_in_each_phase(monkeypatch, phases):
    monkeypatch.setattr(ReusePredictor, "score", lambda self, bins: -bins[4].astype(float))  # Evict the popular ones.
    policy = PredictiveLRUK(CAPACITY)
    store = ShadowCache(policy, CAPACITY)
    for best in phases:
        trace = make_trace(best)
        alone = {"lru": ShadowCache(LRU(), CAPACITY), "s3-fifo": ShadowCache(S3FIFO(CAPACITY), CAPACITY)}
        for cache in store, *alone.values():
            count_hits(cache, trace[:1700])
        hits = count_hits(store, trace[1700:])
        assert (policy.counters()["leader"], policy.counters()["regret"]) == (best, 0)
        assert hits > 0.85 * count_hits(alone.pop(best), trace[1700:])
        assert hits > 1.05 * count_hits(alone.popitem()[1], trace[1700:])


def full_policy(capacity=CAPACITY):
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
    policy = PredictiveLRUK(CAPACITY)
    policy._now = clock
    store = ShadowCache(policy, CAPACITY)
    count_hits(store, range(CAPACITY + 1))
    assert policy.counters()["regret"] == 0
    set_shadow_hits(policy, (0, 100, 0))
    count_hits(store, range(1000, 1000 + CAPACITY - 1))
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
    policy = PredictiveLRUK(CAPACITY)
    lead(policy, leader)
    count_hits(ShadowCache(policy, CAPACITY), range(7 * CAPACITY))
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
