"""Batching and compaction change no victim, so these tests count the work that they save."""

import pytest
from edgecache.node.eviction import forecast_lru_k, lru_k, predictive_lru_k
from edgecache.node.eviction.forecast_lru_k import ForecastLRUK
from edgecache.node.eviction.frequency_sketch import FrequencySketch
from edgecache.node.eviction.ghosts import GhostTable
from edgecache.node.eviction.lru_k import LRUK
from edgecache.node.eviction.predictive_lru_k import LRU_CANDIDATES_MIN, RECENCY, PredictiveLRUK
from edgecache.node.eviction.published import belady
from edgecache.node.eviction.published.belady import Belady
from edgecache.node.eviction.published.w_tinylfu import WTinyLFU
from edgecache.node.eviction.s3_fifo import S3FIFO
from edgecache.node.eviction.shadow import ShadowCache

from tests.spies import isolate, watch

from .test_predictive_lru_k import lead


def fill(policy, count):
    for key in range(count):
        policy.admit(key)
    return policy


@pytest.mark.parametrize(("count", "vectorized", "single"), [(2, 0, 2), (100, 1, 0)])
def test_forecast_uses_numpy_only_for_a_large_batch_of_hits(monkeypatch, count, vectorized, single):
    policy = fill(ForecastLRUK(), 100)
    buffered = watch(monkeypatch, forecast_lru_k, "buffer_accesses")
    decays = watch(monkeypatch, isolate(monkeypatch, forecast_lru_k, "math"), "exp")
    policy.hit_many(range(count))
    policy.evict()
    assert (buffered.call_count, decays.call_count) == (vectorized, single)


def test_buffered_hits_stay_buffered_while_other_entries_leave(monkeypatch):
    policy = fill(ForecastLRUK(), 100)
    policy.evict()
    decays = watch(monkeypatch, isolate(monkeypatch, forecast_lru_k, "math"), "exp")
    first, second, *_ = (key for key in range(100) if key in policy)
    policy.hit(first)
    policy.remove(second)
    policy.evict()
    assert not decays.called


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


def test_one_selection_of_the_lru_expert_serves_many_evictions(monkeypatch):
    policy = fill(PredictiveLRUK(100), 100)
    lead(policy, RECENCY)
    selections = watch(monkeypatch, isolate(monkeypatch, predictive_lru_k, "np"), "argsort")
    assert [policy.evict() for _ in range(LRU_CANDIDATES_MIN)] == list(range(LRU_CANDIDATES_MIN))
    assert selections.call_count == 1


def test_s3_fifo_sizes_its_ghost_table_only_when_the_store_has_grown(monkeypatch):
    reservations, store = watch(monkeypatch, GhostTable, "reserve"), ShadowCache(S3FIFO(10), 10)
    for key in range(100):
        store.access(key, 1)
    assert reservations.call_count == 1


def test_full_w_tinylfu_does_not_resize_its_sketch(monkeypatch):
    store = ShadowCache(policy := WTinyLFU(100), 100)
    for key in [*range(100), *range(70)]:
        store.access(key, 1)
    reservations = watch(monkeypatch, FrequencySketch, "reserve")
    policy.admit(100)
    assert not reservations.called


def test_belady_compacts_its_heap_rarely(monkeypatch):
    trace = "abcde" * 200
    heapq = isolate(monkeypatch, belady, "heapq")
    compactions, store = watch(monkeypatch, heapq, "heapify"), ShadowCache(Belady(trace), 5)
    for key in trace:
        store.access(key, 1)
    assert 0 < compactions.call_count < len(trace) / 20
