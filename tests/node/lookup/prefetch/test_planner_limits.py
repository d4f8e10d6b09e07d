"""The thresholds and bounds of the prefetch predictors."""

import pytest
from edgecache.node.lookup.prefetch import forecasts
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

from .test_forecasts import MEMORY, Device, never_cached, observe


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
