"""The batching, ranking and compressed history of LRU-K leave its victims unchanged."""

import random

import numpy as np
import pytest
from edgecache.node.eviction import lru_k
from edgecache.node.eviction.adaptive_lru_k import AdaptiveLRUK
from edgecache.node.eviction.frequency_sketch import key_digest
from edgecache.node.eviction.ghosts import GhostTable
from edgecache.node.eviction.lru_k import LRUK
from edgecache.node.eviction.shadow import ShadowCache
from edgecache.node.eviction.slots import TIME_MAX

from tests.spies import isolate, watch

from .helpers import fill, reference_lru_k


def list_victims(policy, trace, capacity):
    store, victims = ShadowCache(policy, capacity), []
    for now, key in enumerate(trace):
        victims += store.access(key, 1)
        if now % 100 == 0:
            policy.check()
    return victims


@pytest.mark.slow
@pytest.mark.parametrize(("k", "share"), [(1, 0.3), (2, 0.0), (2, 0.5), (4, 0.3)])
@pytest.mark.parametrize("vectorize_min", [1, 10**6])
def test_victims_are_those_of_the_paper_however_the_work_is_batched(monkeypatch, k, share, vectorize_min):
    monkeypatch.setattr(lru_k, "VECTORIZE_MIN", vectorize_min)
    monkeypatch.setattr(lru_k, "CHUNK_SIZE", 3)
    monkeypatch.setattr(lru_k, "RANKED_MIN", 20)
    rng = random.Random(0)
    trace = [int(260 * rng.random() ** 1.5) for _ in range(2500)]
    assert list_victims(LRUK(k, share, history_per_entry=200), trace, 128) == reference_lru_k(k, share, trace, 128)


@pytest.mark.parametrize("gap", [1, 2047, 2048, 5001, 10**8 + 1])
def test_long_gaps_are_kept_to_a_thousandth(gap):
    policy = AdaptiveLRUK(1)
    policy.admit("a")
    for _ in range(2):
        policy._now += gap - 1
        policy.hit("a")
    policy.k = 3
    slots = np.array([0])
    times = [time.item() for time in policy._access_times(slots)]
    assert times == [1 + 2 * gap, pytest.approx(1 + gap, abs=gap // 1000), pytest.approx(1, abs=gap // 500), 0, 0]
    assert policy._kth_access_times(slots).item() == times[2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "ticks_left"),
    [
        *(("fixed", ticks) for ticks in range(500, 504)),
        ("adaptive", 500),
        *(pytest.param("adaptive", ticks, marks=pytest.mark.soak) for ticks in range(501, 504)),
    ],
)
def test_clock_overflow_changes_few_victims(kind, ticks_left):
    make = {"fixed": lambda: LRUK(3), "adaptive": lambda: AdaptiveLRUK(30)}[kind]
    rng, early, late = random.Random(0), make(), make()
    trace = [int(80 * rng.random() ** 2) if now > 500 else now // 3 - rng.randrange(20) for now in range(900)]
    late._now = TIME_MAX - ticks_left
    assert list_victims(late, trace, 30) == list_victims(early, trace, 30)


def test_evictions_without_requests_do_not_pile_up_as_pending_ghosts(monkeypatch):
    monkeypatch.setattr(lru_k, "PENDING_GHOSTS_MAX", 8)
    policy = LRUK(2, correlated_share=0.0)
    for key in range(50):
        policy.admit(key)
    for key in range(50):
        assert policy.evict() == key
        policy.check()


def test_cold_queue_stays_bounded_while_entries_behind_its_head_are_replaced():
    policy = LRUK(2, correlated_share=0.0)
    for key in range(60):
        policy.admit(key)
    for key in range(20):
        assert policy.evict() == key
        policy.check()
        for other in range(30, 60):
            policy.remove(other)
            policy.admit(other)


def test_ranking_stays_bounded_while_only_cold_entries_are_evicted():
    policy = LRUK(2, correlated_share=0.0)
    for key in range(40):
        policy.admit(key)
        policy.hit(key)
    assert policy.evict() == 0
    for key in range(100, 120):
        policy.admit(key)
        for other in range(1, 40):
            policy.hit(other)
        assert policy.evict() == key
        policy.check()


def test_new_k_applies_to_the_entries_that_are_already_ranked():
    policy = LRUK(1, correlated_share=0.0, k_max=2)
    assert list_victims(policy, [0, 1, 1, 2, 3], 3) == [0]
    policy.k = 2
    assert policy.evict() == 2


def test_history_is_restored_once_and_lru_1_keeps_none():
    policy = LRUK(3, correlated_share=0.0)
    assert list_victims(policy, "aaba", 1) == ["a", "b"]
    policy.hit("a")
    assert policy._kth_access_times(np.array([0])).item() == 2
    assert policy._ghosts.find(key_digest("a")) == -1
    list_victims(policy := LRUK(1), range(10), 2)
    assert len(policy._ghosts) == 0


def test_least_recent_entry_goes_if_all_are_in_their_correlated_period():
    policy = LRUK(2, correlated_share=10.0)
    assert list_victims(policy, [1, 2, 3, 1, 4, 5], 3) == [2, 3]


@pytest.mark.parametrize(("count", "batches", "singles"), [(2, 0, 2), (100, 1, 0)])
def test_lru_k_uses_numpy_only_for_a_large_batch_of_ghosts(monkeypatch, count, batches, singles):
    policy = fill(LRUK(2, correlated_share=0.0), 200)
    victims = [policy.evict() for _ in range(count)]
    calls = [watch(monkeypatch, GhostTable, name) for name in ("put_many", "find_many", "put", "find")]
    for key in victims:
        policy.admit(key)
    policy.k = 2  # The next eviction scans.
    policy.evict()
    assert [each.call_count for each in calls] == [batches, batches, singles, singles]


def test_one_ranking_of_lru_k_serves_many_evictions(monkeypatch):
    policy = fill(LRUK(1, correlated_share=0.0), 200)
    heapq = isolate(monkeypatch, lru_k, "heapq")
    rankings = watch(monkeypatch, isolate(monkeypatch, lru_k, "np"), "lexsort")
    pushes = watch(monkeypatch, heapq, "heappush")
    assert [policy.evict() for _ in range(lru_k.RANKED_MIN)] == list(range(lru_k.RANKED_MIN))
    assert (rankings.call_count, pushes.call_count) == (1, 0)


def test_entry_that_returns_at_once_regains_its_history():
    policy = LRUK(3, correlated_share=0.0)
    policy.admit("back")
    policy.evict()
    policy.admit("back")
    policy.hit("back")
    policy.admit("new")
    assert policy.evict() == "new"


def test_entry_evicted_just_before_the_clock_overflows_keeps_its_history():
    policy = LRUK(2, correlated_share=0.0)
    policy._now = TIME_MAX - 2
    policy.admit("back")
    policy.evict()
    for key in "older", "back", "newer":
        policy.admit(key)
    assert [policy.evict() for _ in range(3)] == ["older", "newer", "back"]


def test_entry_with_an_old_second_last_access_joins_the_ranking_when_its_period_ends():
    policy = LRUK(2, correlated_share=0.1)
    fill(policy, 200)
    for key in [*range(1, 200), *[199] * 50, 0]:
        policy.hit(key)
    assert policy.evict() == 1
    for _ in range(50):
        policy.hit(199)
    assert [policy.evict() for _ in range(2)] == [0, 2]
