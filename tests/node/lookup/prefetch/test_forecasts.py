"""Tests for the prefetch predictors and their limits."""

from __future__ import annotations

import random
import tracemalloc

import pytest
from edgecache.node.lookup.prefetch import forecasts
from edgecache.node.lookup.prefetch import forecasts as prefetch
from edgecache.node.lookup.prefetch.forecasts import (
    BURST_BYTES,
    LINK_BYTES_PER_S,
    PRECISION_WINDOW,
    SAMPLES_MIN,
    Forecast,
    HourlyPredictor,
    PredictorStats,
    PrefetchPlanner,
    SequencePredictor,
)

MEMORY = 1_000_000_000


def never_cached(key: str) -> bool:
    return False


class Device:
    """An unbounded cache that completes every prefetch immediately. Only tests evict from it."""

    def __init__(self, absent: bool = False) -> None:
        self.prefetcher: PrefetchPlanner[str] = PrefetchPlanner(MEMORY)
        self.cached: set[str] = set()
        self.fetched: list[str] = []
        self.now = 0.0
        self._nbytes = 0 if absent else 1000

    def request(self, key: str, stream: str = "camera", hour: int = 9, after_s: float = 1.0) -> bool:
        """Request `key` and return whether it was a hit."""
        self.now += after_s
        is_hit = key in self.cached
        for predicted, forecast in self.prefetcher.observe(stream, key, self.now, hour, self.cached.__contains__):
            self.prefetcher.start_fetch(predicted, forecast)
            self.prefetcher.finish_fetch(predicted, self._nbytes, self.now)
            self.fetched.append(predicted)
            if self._nbytes:
                self.cached.add(predicted)
        self.cached.add(key)
        return is_hit


# -- sequence prediction ----------------------------------------------------------------------------------------


def observe(successors: SequencePredictor[str], keys: str, stream: str = "a") -> None:
    for key in keys.split():
        successors.observe(stream, key)


def test_a_key_that_followed_twice_is_expected_next() -> None:
    successors: SequencePredictor[str] = SequencePredictor()
    observe(successors, "1 2 3 9 8 7 1 2 3 6 5 4 1")
    assert successors.predict("1") == ["2", "3"]
    observe(successors, "x y")
    assert successors.predict("x") == [], "seen once"


def test_a_successor_is_found_across_other_views() -> None:
    successors: SequencePredictor[str] = SequencePredictor()
    for noise in "pqrs":
        observe(successors, f"1 {noise} 2 {noise}{noise} 3 {noise}x {noise}y {noise}z")
    successors.observe("a", "1")
    assert successors.predict("1") == ["2"]


def test_streams_are_kept_apart_but_share_what_they_learn() -> None:
    successors: SequencePredictor[str] = SequencePredictor()
    for key_a, key_b in zip("123451234512345", "abcdeabcdeabcde", strict=True):
        successors.observe("a", key_a)
        successors.observe("b", key_b)
    successors.observe("a", "1")
    assert set(successors.predict("1")) == {"2", "3", "4"}
    successors.observe("new here", "a")
    assert "b" in successors.predict("a")


def test_a_burst_of_one_key_counts_once() -> None:
    successors: SequencePredictor[str] = SequencePredictor()
    for _ in range(3):
        observe(successors, "1 1 1 1 1 1 2 2 2 x y z")
    successors.observe("a", "1")
    assert successors.predict("1")[0] == "2"


def test_successor_table_evicts_least_recently_seen_keys() -> None:
    successors: SequencePredictor[str] = SequencePredictor()
    for _ in range(3):
        observe(successors, "1 2")
    for number in range(prefetch.SUCCESSOR_KEYS_MAX):
        successors.observe(f"stream {number % 1000}", f"key {number}")
    assert len(successors) == prefetch.SUCCESSOR_KEYS_MAX
    assert successors.predict("1") == []


@pytest.mark.slow
def test_the_tables_take_a_fixed_share_of_memory() -> None:
    memory_bytes = 6 * 1024 * 1024
    small: PrefetchPlanner[bytes] = PrefetchPlanner(memory_bytes)
    tracemalloc.start()
    before = tracemalloc.get_traced_memory()[0]
    for hour in range(24):
        for number in range(225):
            key = b"%064d" % (225 * (hour // 2) + number)
            small.observe("a", key, 3600.0 * hour + number, hour, lambda key: True)
    growth_bytes = tracemalloc.get_traced_memory()[0] - before
    tracemalloc.stop()
    assert 0.05 * memory_bytes < growth_bytes < 2 * prefetch.TABLE_SHARE * memory_bytes


def test_small_memory_tracks_fewer_successors() -> None:
    for memory_bytes, expected in ((MEMORY, ["y"]), (1024 * 1024, [])):
        prefetcher: PrefetchPlanner[str] = PrefetchPlanner(memory_bytes)
        for number, key in enumerate(["x", "y", "a", "b", "c", "x", "y", "d", "e", "f", *map(str, range(1000)), "x"]):
            predicted = prefetcher.observe("a", key, float(number), 9, lambda key: False)
        assert [key for key, forecast in predicted if forecast is Forecast.SEQUENCE] == expected


def test_predictor_adapts_to_a_changed_sequence() -> None:
    successors: SequencePredictor[str] = SequencePredictor()
    for _ in range(100):
        observe(successors, "1 2 a b c")
    for _ in range(100):
        observe(successors, "1 3 d e f")
    successors.observe("a", "1")
    assert set(successors.predict("1")) == {"3", "d", "e"}


# -- time-of-day prediction -------------------------------------------------------------------------------------


def observe_hour(hours: HourlyPredictor[str], hour: int, keys: range, times: int = 2) -> None:
    for _ in range(times):
        for number in keys:
            hours.observe(hour, f"key {number}")


def drain_predictions(hours: HourlyPredictor[str]) -> list[str]:
    predicted: list[str] = []
    while batch := hours.predict(never_cached):
        predicted += batch
    return predicted


def test_an_hour_expects_yesterdays_keys_the_most_frequent_first() -> None:
    hours: HourlyPredictor[str] = HourlyPredictor()
    observe_hour(hours, 9, range(100))
    observe_hour(hours, 9, range(60, 100), times=3)
    observe_hour(hours, 10, range(200, 300))
    hours.observe(9, "something new")
    predicted = drain_predictions(hours)
    assert set(predicted) == {f"key {number}" for number in range(100)}
    assert set(predicted[:40]) == {f"key {number}" for number in range(60, 100)}


def test_an_hour_that_resembles_another_expects_its_keys() -> None:
    hours: HourlyPredictor[str] = HourlyPredictor()
    observe_hour(hours, 9, range(100))
    observe_hour(hours, 10, range(200, 300))
    for number in range(0, 100, 4):
        hours.observe(14, f"key {number}")
    predicted = drain_predictions(hours)
    assert set(predicted) == {f"key {number}" for number in range(100)} - {
        f"key {number}" for number in range(0, 100, 4)
    }


def test_an_hour_that_resembles_no_other_expects_nothing() -> None:
    hours: HourlyPredictor[str] = HourlyPredictor()
    observe_hour(hours, 9, range(100))
    observe_hour(hours, 10, range(200, 300))
    observe_hour(hours, 9, range(500, 540), times=1)
    assert drain_predictions(hours) == []


def test_the_keys_of_an_hour_are_bounded() -> None:
    hours: HourlyPredictor[str] = HourlyPredictor()
    observe_hour(hours, 9, range(3 * prefetch.HOUR_KEYS_MAX), times=1)
    hours.observe(10, "turn")
    hours.observe(9, "and back")
    assert len(drain_predictions(hours)) <= prefetch.HOUR_KEYS_MAX


# -- prefetch policy --------------------------------------------------------------------------------------------


def test_repeated_tour_is_prefetched() -> None:
    device = Device()
    for _ in range(3):
        for view in range(50):
            device.request(f"view {view}")
    device.cached.clear()
    hits = [device.request(f"view {view}") for view in range(50)]
    assert sum(hits) >= 48
    assert device.prefetcher.records[Forecast.SEQUENCE].used >= 45


def test_cached_and_in_flight_keys_are_not_proposed() -> None:
    device = Device()
    for _ in range(3):
        for view in range(10):
            device.request(f"view {view}")
    assert device.fetched == []
    predicted = device.prefetcher.observe("camera", "view 0", 100.0, 9, never_cached)
    assert predicted
    for key, forecast in predicted:
        device.prefetcher.start_fetch(key, forecast)
    assert device.prefetcher.observe("camera", "view 0", 101.0, 9, never_cached) == []


def test_key_from_both_predictors_is_proposed_once() -> None:
    device = Device()
    for hour in (9, 10, 9):  # On the next day, both predictors propose the same key.
        device.cached.clear()
        for _ in range(3):
            for view in range(10):
                predicted = device.prefetcher.observe("camera", f"view {view}", device.now, hour, never_cached)
                assert len({key for key, _ in predicted}) == len(predicted)
                device.now += 60.0


def mislead(device: Device, rounds: int) -> None:
    """Request keys in fixed pairs, but evict each prefetched key before it is requested."""
    rng = random.Random(1)
    for _ in range(rounds):
        first = rng.randrange(100)
        device.cached.clear()
        device.request(f"first {first}", after_s=10)
        device.cached.clear()
        device.request(f"second {first}")


def test_imprecise_predictor_is_disabled_and_probed() -> None:
    device = Device()
    mislead(device, 3000)
    record = device.prefetcher.records[Forecast.SEQUENCE]
    assert not record.is_enabled
    issued, skipped = record.issued, record.skipped
    mislead(device, 1000)
    assert 0 < record.issued - issued <= (record.skipped - skipped) / prefetch.PROBE_INTERVAL + 1


def test_recovered_predictor_is_enabled_again() -> None:
    device = Device()
    mislead(device, 3000)
    for _ in range(3000):
        for view in range(20):
            device.cached.discard(f"view {view}")
        for view in range(20):
            device.request(f"view {view}")
        if device.prefetcher.records[Forecast.SEQUENCE].is_enabled:
            break
    assert device.prefetcher.records[Forecast.SEQUENCE].is_enabled


def test_fetches_that_find_nothing_count_against_a_forecast() -> None:
    device = Device(absent=True)
    for _ in range(200):
        device.cached.clear()
        for view in range(20):
            device.request(f"view {view}")
    record = device.prefetcher.records[Forecast.SEQUENCE]
    assert record.issued == 0
    assert not record.is_enabled


def test_bandwidth_and_memory_limit_prefetching() -> None:
    prefetcher: PrefetchPlanner[str] = PrefetchPlanner(memory_bytes=100_000_000)
    for _ in range(4):
        for view in range(30):
            prefetcher.observe("camera", f"view {view}", 0.0, 9, lambda key: True)
    fetched = 0
    for second in range(60):
        for view in range(30):
            for key, forecast in prefetcher.observe("camera", f"view {view}", second, 9, never_cached):
                prefetcher.start_fetch(key, forecast)
                prefetcher.finish_fetch(key, 1_000_000, second)
                fetched += 1_000_000
    assert fetched <= prefetch.BURST_BYTES + 60 * prefetch.LINK_BYTES_PER_S + 30 * 4 * 1_000_000
    small: PrefetchPlanner[str] = PrefetchPlanner(memory_bytes=1_000_000)
    for _ in range(4):
        for view in range(30):
            small.observe("camera", f"view {view}", 0.0, 9, lambda key: True)
    waiting = 0
    for view in range(0, 30, 5):
        for key, forecast in small.observe("camera", f"view {view}", 1.0, 9, never_cached):
            small.start_fetch(key, forecast)
            small.finish_fetch(key, 300_000, 1.0)
            waiting += 300_000
    assert 0 < waiting <= 500_000 + prefetch.PREDICTIONS_PER_REQUEST * 2 * 300_000


def test_key_that_is_no_longer_requested_fades_from_its_hour():
    hours, predicted = HourlyPredictor(), []
    for day in range(4):
        hours.observe(9, "first")
        predicted.append(hours.predict(never_cached))
        if day == 0:
            hours.observe(9, "once")
        for number in range(prefetch.BURST_KEYS):
            hours.observe(10, f"later {number}")
    assert predicted == [[], ["once"], ["once"], []]


def test_rare_successor_displaces_an_established_one_only_after_wearing_it_down(monkeypatch):
    monkeypatch.setattr(prefetch, "SUCCESSORS_MAX", 1)
    monkeypatch.setattr(prefetch, "PROBABILITY_MIN", 0)
    successors, predicted = SequencePredictor(), []
    for stream, successor in enumerate("bbbcccc"):
        observe(successors, f"a {successor}", str(stream))
        predicted.append("".join(successors.predict("a")))
    assert predicted == ["", "b", "b", "b", "", "", "c"]


def test_oldest_unused_prefetch_counts_as_wasted_beyond_the_limit(monkeypatch):
    monkeypatch.setattr(prefetch, "UNUSED_MAX", 2)
    planner = PrefetchPlanner(MEMORY)
    for key in "abc":
        planner.start_fetch(key, Forecast.HOUR)
        planner.finish_fetch(key, 1, 0.0)
    for key in "abc":
        planner.observe("camera", key, 1.0, 9, lambda key: True)
    record = planner.records[Forecast.HOUR]
    assert (record.issued, record.used, record.wasted) == (3, 2, 1)


def test_hourly_prediction_skips_cached_keys_and_counts_a_burst_once():
    hours = HourlyPredictor()
    for key in ["burst"] * 5 + ["cached", "twice", *map(str, range(prefetch.BURST_KEYS)), "twice"]:
        hours.observe(9, key)
    hours.observe(10, "later")
    hours.observe(9, "first")
    assert hours.predict(lambda key: key == "cached")[:3] == ["twice", "burst", "0"]


def request_all(hours, hour, keys):
    for key in keys:
        hours.observe(hour, key)


def predict_all(hours):
    return [key for batch in iter(lambda: hours.predict(never_cached), []) for key in batch]


def test_longest_idle_stream_is_forgotten_at_the_limit(monkeypatch):
    monkeypatch.setattr(forecasts, "STREAMS_MAX", 2)
    monkeypatch.setattr(forecasts, "OCCURRENCES_MIN", 1)
    successors = SequencePredictor()
    for stream, key in ("a", "1"), ("b", "2"), ("c", "3"), ("b", "4"), ("a", "5"):
        successors.observe(stream, key)
    assert (successors.predict("1"), successors.predict("2")) == ([], ["4"])


def test_key_that_is_requested_again_stays_in_a_full_table():
    successors = SequencePredictor(keys_max=3)
    for stream, keys in enumerate(["1 2", "1 2", "3", "1", "4"]):
        observe(successors, keys, stream)
    assert successors.predict("1") == ["2"]


def test_latest_request_does_not_count_against_the_successors_of_its_key():
    successors = SequencePredictor()
    for stream, keys in enumerate(["1 2", "1 2", "1", "1", "1", "1"]):
        observe(successors, keys, stream)
    assert successors.predict("1") == ["2"]  # Two of five.
    observe(successors, "1", "another")
    assert successors.predict("1") == []


def test_successors_of_a_key_are_bounded(monkeypatch):
    monkeypatch.setattr(forecasts, "OCCURRENCES_MIN", 0)
    monkeypatch.setattr(forecasts, "PROBABILITY_MIN", 0)
    successors = SequencePredictor()
    for stream in range(10):
        observe(successors, f"first {stream}", stream)
    assert len(successors.predict("first")) == forecasts.SUCCESSORS_MAX


def test_counts_are_bounded_during_an_hour_and_after_it():
    hours = HourlyPredictor(keys_max=10)
    request_all(hours, 9, range(105))
    assert len(hours._current_counts) < 20
    hours.observe(10, "later")
    hours.observe(9, "next day")
    assert len(predict_all(hours)) == 10


def test_key_that_has_faded_no_longer_makes_its_hour_similar(monkeypatch):
    monkeypatch.setattr(forecasts, "BURST_KEYS", 0)
    hours = HourlyPredictor()
    request_all(hours, 9, range(8))
    for _ in range(2):
        hours.observe(10, "later")
        hours.observe(9, "daily")
    request_all(hours, 15, range(8))
    assert predict_all(hours) == []


@pytest.mark.parametrize(
    ("overlaps", "expected"), [((8, 5), {"a", "b"}), ((8, 4), {"a"}), ((2, 1), {"a"}), ((1, 1), set())]
)
def test_similar_hour_has_a_quarter_of_the_recent_keys_and_most_of_the_best_overlap(monkeypatch, overlaps, expected):
    monkeypatch.setattr(forecasts, "BURST_KEYS", 0)
    hours = HourlyPredictor()
    for hour, own_key, overlap in zip((1, 2), "ab", overlaps, strict=True):
        request_all(hours, hour, [own_key, *range(overlap)])
    request_all(hours, 3, range(8))
    assert set(predict_all(hours)) == expected


@pytest.mark.parametrize(
    ("used", "wasted", "absent", "samples"),
    [(1, 0, 0, SAMPLES_MIN), (50, 30, 20, 100), (5000, 0, 0, PRECISION_WINDOW)],
)
def test_outcome_has_the_weight_of_one_among_the_recent_samples(used, wasted, absent, samples):
    stats = PredictorStats(used=used, wasted=wasted, absent=absent)
    stats.update_precision(was_used=False)
    assert stats.precision == pytest.approx(1 - 1 / samples)


def test_key_that_is_not_found_is_counted_as_absent():
    planner = PrefetchPlanner(MEMORY)
    planner.start_fetch("key", Forecast.HOUR)
    planner.finish_fetch("key", 0, 0.0)
    assert (planner.records[Forecast.HOUR].absent, planner.records[Forecast.HOUR].issued) == (1, 0)


def visit_yesterday():
    device = Device()
    for number in range(40):
        device.request(str(number), hour=9)
    device.request("evening", hour=20)
    device.cached.clear()
    return device


def test_keys_of_this_hour_yesterday_are_prefetched():
    device = visit_yesterday()
    device.request("morning", hour=9)
    assert device.fetched == ["0", "1", "2", "3"]


def test_key_that_the_other_predictor_has_fetched_is_not_fetched_again():
    device = visit_yesterday()
    device.prefetcher.start_fetch("0", Forecast.SEQUENCE)
    device.prefetcher.finish_fetch("0", 1000, device.now)
    device.request("morning", hour=9)
    assert device.fetched == ["1", "2", "3"]


def test_prefetching_resumes_once_the_link_has_paid_for_the_last_fetch():
    device = visit_yesterday()
    device.prefetcher.start_fetch("large", Forecast.SEQUENCE)
    device.prefetcher.finish_fetch("large", BURST_BYTES + 10 * LINK_BYTES_PER_S, device.now)
    device.request("early", hour=9, after_s=9.9)
    assert not device.fetched
    device.request("on time", hour=9, after_s=0.2)
    assert device.fetched
