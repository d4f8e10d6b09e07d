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
REQUESTS = 4000


def hits(policy: EvictionPolicy[int], accesses: list[int]) -> float:
    store = ShadowCache(policy, CAPACITY)
    for key in accesses:
        store.access(key, 1)
    return store.hits


def drifting(seed: int) -> list[int]:
    """Return a drifting trace in which recency predicts reuse but frequency does not."""
    rng = random.Random(seed)
    return [now // 3 - int(rng.expovariate(1 / 60)) for now in range(REQUESTS)]


def scanned(seed: int) -> list[int]:
    """Return a trace of a few popular keys interleaved with a scan."""
    rng, scan_keys = random.Random(seed), itertools.count(1_000_000)
    return [rng.randrange(120) if rng.random() < 0.3 else next(scan_keys) for _ in range(REQUESTS)]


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
    for accesses in (drifting(2), scanned(2)):
        best = max(hits(LRU(), accesses), hits(LRUK(2), accesses))
        assert hits(AdaptiveLRUK(CAPACITY), accesses) > 0.97 * best


def test_shadow_sample_size_is_bounded() -> None:
    policy: AdaptiveLRUK[int] = AdaptiveLRUK(20_000)
    for key in range(40_000):
        if len(policy) == 20_000:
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


def test_uniform_hints_barely_affect_hit_ratio() -> None:
    accesses = scanned(5)
    uniform = EvictionHints(cost_ms=10.0)
    policy: AdaptiveLRUK[int] = AdaptiveLRUK(CAPACITY)
    store = ShadowCache(policy, CAPACITY)
    for key in accesses:
        store.access(key, 1, uniform)
    assert store.hits > 0.97 * hits(AdaptiveLRUK(CAPACITY), accesses)
