"""Tests for K selection and importance weighting in adaptive LRU-K."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable

import pytest
from edgecache.node.eviction import importance
from edgecache.node.eviction.adaptive_lru_k import AdaptiveLRUK
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.lru_k import LRUK
from edgecache.node.eviction.policy import EvictionHints, EvictionPolicy
from edgecache.node.eviction.shadow import ShadowCache

CAPACITY = 100


def hits(policy: EvictionPolicy[int], uses: list[int]) -> float:
    store = ShadowCache(policy, CAPACITY)
    for key in uses:
        store.access(key, 1)
    return store.hits


def drifting(seed: int) -> list[int]:
    """Return a drifting trace in which recency predicts reuse but frequency does not."""
    rng = random.Random(seed)
    return [now // 3 - int(rng.expovariate(1 / 60)) for now in range(10_000)]


def scanned(seed: int) -> list[int]:
    """Return a trace of a few popular keys interleaved with a scan."""
    rng, once = random.Random(seed), itertools.count(1_000_000)
    return [rng.randrange(120) if rng.random() < 0.3 else next(once) for _ in range(10_000)]


def test_k_falls_if_only_recency_counts_and_rises_with_scans() -> None:
    policy: AdaptiveLRUK[int] = AdaptiveLRUK(CAPACITY)
    store = ShadowCache(policy, CAPACITY)
    for key in drifting(1):
        store.access(key, 1)
    assert policy.k == 1
    for key in scanned(1):
        store.access(key, 1)
    assert policy.k > 1


def test_adaptive_lru_k_nearly_equals_the_better_of_lru_and_lru_2() -> None:
    for uses in (drifting(2), scanned(2)):
        best = max(hits(LRU(), uses), hits(LRUK(2), uses))
        assert hits(AdaptiveLRUK(CAPACITY), uses) > 0.97 * best


def test_shadow_sample_size_is_bounded() -> None:
    policy: AdaptiveLRUK[int] = AdaptiveLRUK(20_000)
    for key in range(40_000):
        if len(policy) == 20_000:
            policy.evict()
        policy.admit(key)
    policy.check()
    assert all(200 < len(shadow) < 600 for shadow in policy._shadows.shadows)


def told_of(facts: Callable[[int], EvictionHints], uses: list[int]) -> tuple[AdaptiveLRUK[int], dict[int, int]]:
    """Replay a trace and return the policy and each key's eviction count."""
    policy: AdaptiveLRUK[int] = AdaptiveLRUK(CAPACITY)
    gone: dict[int, int] = {}
    for key in uses:
        if key in policy:
            policy.hit(key)
            continue
        if len(policy) == CAPACITY:
            victim = policy.evict()
            gone[victim] = gone.get(victim, 0) + 1
        policy.admit(key, 1, facts(key))
    policy.check()
    return policy, gone


def test_expensive_entries_stay_longer() -> None:
    rng = random.Random(3)
    uses = [rng.randrange(300) for _ in range(6000)]
    policy, gone = told_of(lambda key: EvictionHints(cost_ms=100.0 if key % 2 else 5.0), uses)
    dear = sum(count for key, count in gone.items() if key % 2)
    cheap = sum(gone.values()) - dear
    assert dear < 0.8 * cheap
    assert policy.counters()["importance"][2] > 0.2  # The cost weight grew from its initial value.


def test_unusual_entries_stay_longer_than_similar_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importance, "LEARNING_RATE", 0.0)  # Keep the weights fixed.
    rng = random.Random(4)
    sketches = [rng.getrandbits(64) for _ in range(300)]
    uses = [rng.randrange(300) for _ in range(6000)]
    _, gone = told_of(lambda key: EvictionHints(sketch=sketches[key] if key % 2 else sketches[0]), uses)
    unique = sum(count for key, count in gone.items() if key % 2)
    assert unique < 0.9 * (sum(gone.values()) - unique)


def test_importance_is_not_computed_without_hints() -> None:
    policy, _ = told_of(lambda key: EvictionHints(stream=1, hour=2), list(range(300)))
    assert policy.counters().keys() == {"k", "regret"}


def test_uniform_hints_barely_affect_hit_ratio() -> None:
    uses = scanned(5)
    alike = EvictionHints(cost_ms=10.0)
    policy: AdaptiveLRUK[int] = AdaptiveLRUK(CAPACITY)
    store = ShadowCache(policy, CAPACITY)
    for key in uses:
        store.access(key, 1, alike)
    assert store.hits > 0.97 * hits(AdaptiveLRUK(CAPACITY), uses)
