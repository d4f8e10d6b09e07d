"""Tests for K selection and importance weighting in adaptive LRU-K."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable

import numpy as np
import pytest
from edgecache.node.eviction import importance
from edgecache.node.eviction.adaptive_lru_k import DECAY_PER_TURNOVER, PROTECTED_IMPORTANCE_MIN, AdaptiveLRUK
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.lru_k import LRUK
from edgecache.node.eviction.policy import EvictionHints, EvictionPolicy
from edgecache.node.eviction.shadow import ShadowCache
from edgecache.node.eviction.slots import TIME_MAX

CAPACITY = 100
REQUESTS = 2000


def hits(policy: EvictionPolicy[int], accesses: list[int]) -> float:
    store = ShadowCache(policy, CAPACITY)
    for key in accesses:
        store.access(key, 1)
    return store.hits


def drifting(seed: int, requests: int = REQUESTS) -> list[int]:
    """Return a drifting trace in which recency predicts reuse but frequency does not."""
    rng = random.Random(seed)
    return [now // 3 - int(rng.expovariate(1 / 60)) for now in range(requests)]


def scanned(seed: int) -> list[int]:
    """Return a trace of a few popular keys interleaved with a scan."""
    rng, scan_keys = random.Random(seed), itertools.count(1_000_000)
    return [rng.randrange(120) if rng.random() < 0.3 else next(scan_keys) for _ in range(REQUESTS)]


@pytest.mark.slow
def test_k_falls_if_only_recency_counts_and_rises_with_scans() -> None:
    policy: AdaptiveLRUK[int] = AdaptiveLRUK(CAPACITY)
    store = ShadowCache(policy, CAPACITY)
    for key in drifting(1):
        store.access(key, 1)
    assert policy.k == 1
    for key in scanned(1):
        store.access(key, 1)
    assert policy.k > 1


@pytest.mark.slow
def test_adaptive_lru_k_nearly_equals_the_better_of_lru_and_lru_2() -> None:
    # K starts at 2, and a shorter drift would not make up for the misses before it falls.
    for accesses in (drifting(2, 4000), scanned(2)):
        best = max(hits(LRU(), accesses), hits(LRUK(2), accesses))
        assert hits(AdaptiveLRUK(CAPACITY), accesses) > 0.97 * best


def test_shadow_sample_size_is_bounded() -> None:
    policy: AdaptiveLRUK[int] = AdaptiveLRUK(5000)
    for key in range(10_000):
        if len(policy) == 5000:
            policy.evict()
        policy.admit(key)
    policy.check()
    assert all(200 < len(shadow) < 600 for shadow in policy._shadows.shadows)


def replay_with_hints(
    hints_for: Callable[[int], EvictionHints], accesses: list[int]
) -> tuple[AdaptiveLRUK[int], dict[int, int]]:
    """Replay a trace and return the policy and each key's eviction count."""
    policy: AdaptiveLRUK[int] = AdaptiveLRUK(CAPACITY)
    evictions: dict[int, int] = {}
    for key in accesses:
        if key in policy:
            policy.hit(key)
            continue
        if len(policy) == CAPACITY:
            victim = policy.evict()
            evictions[victim] = evictions.get(victim, 0) + 1
        policy.admit(key, 1, hints_for(key))
    policy.check()
    return policy, evictions


def test_expensive_entries_stay_longer() -> None:
    rng = random.Random(3)
    accesses = [rng.randrange(300) for _ in range(REQUESTS)]
    policy, evictions = replay_with_hints(lambda key: EvictionHints(cost_ms=100.0 if key % 2 else 5.0), accesses)
    expensive = sum(count for key, count in evictions.items() if key % 2)
    cheap = sum(evictions.values()) - expensive
    assert expensive < 0.8 * cheap
    assert policy.counters()["importance"][2] > 0.2  # The cost weight grew from its initial value.


@pytest.mark.slow
def test_unusual_entries_stay_longer_than_similar_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importance, "LEARNING_RATE", 0.0)  # Keep the weights fixed.
    rng = random.Random(4)
    sketches = [rng.getrandbits(64) for _ in range(300)]
    accesses = [rng.randrange(300) for _ in range(REQUESTS)]
    _, evictions = replay_with_hints(
        lambda key: EvictionHints(sketch=sketches[key] if key % 2 else sketches[0]), accesses
    )
    unique = sum(count for key, count in evictions.items() if key % 2)
    assert unique < 0.9 * (sum(evictions.values()) - unique)


def test_importance_is_not_computed_without_hints() -> None:
    policy, _ = replay_with_hints(lambda key: EvictionHints(stream=1, hour=2), list(range(300)))
    assert policy.counters().keys() == {"k", "regret"}


@pytest.mark.slow
def test_uniform_hints_barely_affect_hit_ratio() -> None:
    accesses = scanned(5)
    uniform = EvictionHints(cost_ms=10.0)
    policy: AdaptiveLRUK[int] = AdaptiveLRUK(CAPACITY)
    store = ShadowCache(policy, CAPACITY)
    for key in accesses:
        store.access(key, 1, uniform)
    assert store.hits > 0.97 * hits(AdaptiveLRUK(CAPACITY), accesses)


def full_policy(clock=0):
    """Return a policy that has started its shadow caches, and its store of four entries."""
    policy = AdaptiveLRUK(4)
    policy._now = clock
    store = ShadowCache(policy, 4)
    for key in range(5):
        store.access(key, 1)
    return policy, store


@pytest.mark.parametrize("clock", [0, TIME_MAX - 6, TIME_MAX - 7])
@pytest.mark.parametrize(("counts", "k"), [((9, 9, 9, 9, 9), 2), ((10, 9, 9, 9, 9), 1), ((1, 2, 3, 4, 5), 5)])
def test_k_changes_once_per_turnover_and_only_for_more_hits(counts, k, clock):
    policy, store = full_policy(clock)
    for shadow, count in zip(policy._shadows.shadows, counts, strict=True):
        shadow.hits = count
    for key in range(5, 8):
        store.access(key, 1)
    assert policy.counters() == {"k": 2, "regret": (max(counts) - counts[1]) / 4}
    store.access(8, 1)
    assert policy.counters() == {"k": k, "regret": 0}
    assert policy._shadows.hits == pytest.approx([DECAY_PER_TURNOVER * count for count in counts])


def test_shadows_follow_hits_deletes_and_the_capacity():
    assert AdaptiveLRUK(4).counters()["regret"] == 0
    policy, store = full_policy()
    for key in 4, 5:
        store.access(key, 1)
    store.remove(5)
    assert [(list(shadow), shadow.hits) for shadow in policy._shadows.shadows] == [([4], 1)] * 5
    policy.resize(1)
    store.access(6, 1)
    assert [list(shadow) for shadow in policy._shadows.shadows] == [[6]] * 5


@pytest.mark.parametrize("hints", [EvictionHints(cost_ms=1.0), EvictionHints(sketch=1)])
def test_first_hint_of_either_kind_starts_one_importance_model(hints):
    policy, store = full_policy()
    store.access(5, 1, hints)
    model = policy._importance
    assert (policy.counters()["importance"], policy._scanned_until) == (list(importance.WEIGHTS), 0)
    store.access(6, 1, hints)
    assert policy._importance is model


@pytest.mark.parametrize(("cost_ms", "victim"), [(1.0, 0), (1000.0, 1)])
def test_expensive_entry_is_protected_before_its_second_access(cost_ms, victim):
    policy = AdaptiveLRUK(8)
    for key in range(8):
        policy.admit(key, 1, EvictionHints(cost_ms=1.0 if key else cost_ms))
    policy._importance.weights[:] = 0.1, 0.1, 0.8
    assert policy.evict() == victim


def test_last_access_is_known_for_residents_and_ghosts():
    policy, store = full_policy()
    assert policy._last_access(4) == 5
    for key in range(5, 20):
        store.access(key, 1)
    policy._flush_ghosts()
    assert [policy._last_access(key) for key in (14, 15, 19, 99)] == [15, 16, 20, 0]
    assert AdaptiveLRUK(1)._last_access(0) == 0


def test_importance_divides_the_age_of_the_kth_access():
    policy = AdaptiveLRUK(4)
    for key in range(4):
        policy.admit(key, 1, EvictionHints(cost_ms=1.0))
    policy._now = 50
    for key in 0, 1:
        policy.hit(key)
    policy._restore_history([2, 3])
    policy._now = 100
    policy._importance.score = lambda *arguments: np.array([2.0, 1.0, 4.0, PROTECTED_IMPORTANCE_MIN])
    assert policy._kth_access_times(np.arange(4)).tolist() == [51, 2, 76, 0]
    assert policy._kth_access_times(np.arange(0)).tolist() == []


def test_only_resident_keys_of_the_sample_are_tracked():
    policy, store = full_policy()
    store.remove(4)
    assert (len(policy), sorted(policy._shadows.sampled)) == (3, [1, 2, 3])
    del policy._shadows.sampled[3]
    policy.hit(3)
    assert policy._shadows.accesses == 1
