"""The forecast gives its predictor the true history of each entry, trains it on time and follows its scores."""

import math
import random
from collections import defaultdict
from itertools import pairwise

import numpy as np
import pytest
from edgecache.node.eviction import forecast_lru_k
from edgecache.node.eviction.forecast_lru_k import RATE_TURNOVERS, ForecastLRUK
from edgecache.node.eviction.policy import NO_HINTS, EvictionHints
from edgecache.node.eviction.reuse_predictor import quarter_octave
from edgecache.node.eviction.slots import TIME_MAX

from tests.spies import isolate, watch

from .helpers import fill


class Recorder:
    """Drives a policy and stands in for its predictor, which scores an entry by its key."""

    def __init__(self, monkeypatch, capacity, *, is_shared=False):
        monkeypatch.setattr(forecast_lru_k, "HISTORY_PER_ENTRY", 200)  # No ghost is lost.
        monkeypatch.setattr(forecast_lru_k, "ReusePredictor", lambda: self)
        self.policy = ForecastLRUK(self if is_shared else None)
        self.capacity = capacity
        self.trace, self.times = [None], defaultdict(list)
        self.rankings, self.batches, self.victims = [], [], []
        self.on_ranking = lambda inputs: None

    @property
    def now(self):
        return len(self.trace) - 1

    def _record(self, key):
        self.trace.append(key)
        self.times[key].append(self.now)

    def request(self, key, size=1, hints=NO_HINTS):
        if key in self.policy:
            self.policy.hit(key)
        else:
            if len(self.policy) == self.capacity:
                self.victims.append(self.policy.evict())
            self.policy.admit(key, size, hints)
        self._record(key)

    def hit_many(self, keys):
        self.policy.hit_many(keys)
        for key in keys:
            self._record(key)

    def fill(self):
        for key in range(self.capacity):
            self.request(key)
        return self

    def quantize(self, ages, gaps, counts, rates, turnover, hints):
        assert turnover == len(self.policy)
        keys = [self.trace[-age] for age in ages.tolist()]
        columns = np.stack([*gaps, counts, rates, *hints]).T.tolist()
        self.rankings.append(dict(zip(keys, columns, strict=True)))
        self.on_ranking(self.rankings[-1])
        return np.array([keys, [self.now] * len(keys)])

    def score(self, bins):
        return bins[0] / 1000

    def train(self, bins, was_accessed):
        keys, sampled_at = bins[0].tolist(), bins[1, 0]
        assert was_accessed.tolist() == [self.times[key][-1] > sampled_at for key in keys]
        self.batches.append((self.now - sampled_at, keys))


@pytest.mark.parametrize("clock", [0, TIME_MAX - 700, TIME_MAX - 50], ids=["new", "overflow", "early overflow"])
def test_predictor_gets_the_gaps_count_and_rate_of_every_entry(monkeypatch, clock):
    def compare(inputs):
        for key, (*gaps, count, rate) in inputs.items():
            times = cache.times[key]
            assert key in cache.policy
            assert gaps == [*(quarter_octave(b - a) for a, b in reversed([*pairwise(times)])), 0, 0, 0][:3]
            assert count == min(len(times), 255)
            expected = sum(math.exp((time - cache.now - 1) / (RATE_TURNOVERS * 40)) for time in times)
            assert rate == pytest.approx(expected, rel=0.02, abs=0.01)

    cache, rng = Recorder(monkeypatch, 40), random.Random(0)
    cache.policy._now = clock
    cache.on_ranking = compare
    cache.fill().request(40)
    for step in range(500):
        cache.request(key := rng.randrange(70))
        if step % 25 == 0:
            resident = [key for key in range(70) if key in cache.policy]
            cache.hit_many(rng.choices(resident, k=rng.choice([5, 40, 100])) + [resident[-1]] * 20)
            cache.policy.check()
        elif step % 40 == 0:
            cache.policy._samples.clear()  # The label of a removed entry is unknown.
            cache.policy.remove(key)
            del cache.times[key]
    assert len(cache.rankings) > 10
    assert cache.policy._now < TIME_MAX


def test_count_and_rate_saturate_and_the_buffer_is_bounded(monkeypatch):
    cache = Recorder(monkeypatch, 400).fill()
    cache.request(400)
    cache.hit_many([399] * forecast_lru_k.BUFFERED_MAX)
    cache.policy.check()
    cache.policy._rank()
    cache.request(399)
    cache.policy._train_and_rank()
    assert [ranking[399][3:] for ranking in cache.rankings[-2:]] == [[255, pytest.approx(256, abs=0.5)]] * 2


def test_predictor_gets_hints_once_there_are_any(monkeypatch):
    cache = Recorder(monkeypatch, 4).fill()
    cache.request(10, hints=EvictionHints(cost_ms=16.0, stream=33, hour=23))
    assert len(cache.rankings[-1][0]) == 5
    cache.request(11, 256, EvictionHints(stream=0))
    cache.request(12, hints=EvictionHints(hour=1))
    cache.request(13, hints=EvictionHints(cost_ms=1.0, stream=5, hour=1))
    cache.request(14)
    hints = {key: inputs[5:] for key, inputs in cache.rankings[-1].items()}
    # The columns are size, cost, stream and hours since arrival, in which 0 means unknown.
    assert hints == {3: [1, 0, 0, 0], 10: [1, 56, 2, 3], 12: [1, 0, 0, 1], 13: [1, 40, 6, 1]}
    assert cache.rankings[-3][11][5:] == [33, 0, 1, 0]


@pytest.mark.parametrize("hints", [NO_HINTS, EvictionHints(sketch=1)])
def test_entry_does_not_inherit_the_hints_of_its_slot(monkeypatch, hints):
    cache = Recorder(monkeypatch, 1)
    cache.request(0, hints=EvictionHints(cost_ms=1.0, stream=5, hour=1))
    cache.request(1, hints=hints)
    cache.request(2)
    assert cache.rankings[-1][1][5:] == [1, 0, 0, 0]


def test_differing_sizes_count_as_hints(monkeypatch):
    cache = Recorder(monkeypatch, 2)
    for key, size in enumerate([16, 16, 4, 4]):
        cache.request(key, size)
    assert [len(ranking[1]) for ranking in cache.rankings] == [5, 9]


@pytest.mark.parametrize(("capacity", "per_ranking"), [(3, 1), (40, 10), (200, 32), (1024, 64)])
def test_lowest_scores_go_first_and_one_ranking_serves_many_evictions(monkeypatch, capacity, per_ranking):
    cache = Recorder(monkeypatch, capacity)
    for key in random.Random(0).sample(range(capacity), capacity):
        cache.request(key)
    assert [cache.policy.evict() for _ in range(per_ranking)] == list(range(per_ranking))
    assert len(cache.rankings) == 1
    assert (cache.policy.evict(), len(cache.rankings)) == (per_ranking, 2)


def test_victim_that_was_read_or_replaced_since_the_ranking_is_skipped(monkeypatch):
    cache = Recorder(monkeypatch, 40).fill()
    cache.request(4)
    assert cache.policy.evict() == 0
    cache.request(1)
    cache.policy.remove(2)
    cache.request(100)
    cache.policy.remove(3)
    assert cache.policy.evict() == 4


def test_large_store_is_ranked_one_partition_at_a_time(monkeypatch):
    monkeypatch.setattr(forecast_lru_k, "RANKING_MAX", 10)
    cache = Recorder(monkeypatch, 30).fill()
    while len(cache.rankings) < 3:
        cache.policy.evict()
    assert [sorted(ranking) for ranking in cache.rankings] == [list(range(first, 30, 3)) for first in range(3)]


def test_empty_partition_is_passed_over(monkeypatch):
    monkeypatch.setattr(forecast_lru_k, "RANKING_MAX", 10)
    cache = Recorder(monkeypatch, 30).fill()
    for key in range(0, 30, 2):
        cache.policy.remove(key)
    assert cache.policy.evict() == 1


def test_samples_are_labeled_after_one_turnover_even_if_evicted(monkeypatch):
    cache, rng = Recorder(monkeypatch, 128).fill(), random.Random(0)
    for _ in range(1000):
        cache.request(rng.randrange(400))
    delays = [delay for delay, _ in cache.batches]
    assert len(delays) >= len(cache.rankings) - 4 > 10
    assert 128 <= min(delays) <= max(delays) < 192
    assert {len(keys) for _, keys in cache.batches} == {forecast_lru_k.SAMPLE_MIN}
    assert [keys[-1] % 2 for _, keys in cache.batches[:2]] == [0, 1]  # The sampled slots alternate.


def test_shadow_does_not_train_the_predictor_that_it_shares(monkeypatch):
    cache = Recorder(monkeypatch, 20, is_shared=True)
    for key in range(200):
        cache.request(key)
    assert (len(cache.rankings) > 10, cache.batches) == (True, [])


def test_history_grows_with_the_store():
    policy = ForecastLRUK()
    for key in range(500):
        policy.admit(key)
        if key in (10, 499):
            policy.evict()
    assert len(policy._ghosts) >= forecast_lru_k.HISTORY_PER_ENTRY * 499 / 1.5


@pytest.mark.parametrize("is_evicted", [False, True])
def test_buffered_access_stays_with_its_key_when_the_slot_is_reused(is_evicted):
    policy = ForecastLRUK()
    policy.admit("a")
    policy.hit("a")
    policy._release(0) if is_evicted else policy.remove("a")
    for key in "ba":
        policy.admit(key)
    policy._flush_accesses()
    assert policy._counts.tolist() == [1, 3 if is_evicted else 1]


def test_midnight_is_a_known_hour(monkeypatch):
    cache = Recorder(monkeypatch, 1)
    cache.request(0, hints=EvictionHints(hour=0))
    cache.request(1)
    assert cache.rankings[0][0][-1] == 1


def test_forgotten_key_counts_as_not_accessed():
    policy = ForecastLRUK()
    for key in range(200):
        policy.admit(key)
        policy.evict()
    assert [policy._last_access(key) for key in (0, 199)] == [0, 200]


def test_clock_overflow_discards_the_ranking_and_the_samples(monkeypatch):
    cache = Recorder(monkeypatch, 40)
    cache.policy._now = TIME_MAX - 42
    cache.fill().request(40)
    cache.request(1)
    cache.policy.evict()
    assert len(cache.rankings) == 2
    for key in range(41, 200):
        cache.request(key)
    assert cache.batches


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
