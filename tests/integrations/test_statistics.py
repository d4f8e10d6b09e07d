"""Tests for bypass accounting and the break-even warning."""

import pytest
from edgecache.client.read_through import write_behind
from edgecache.integrations import model_cache
from edgecache.integrations.statistics import REASONS_MAX, WINDOW, BreakEven, CacheStatistics

from tests.integrations.fake_client import FakeClient


def test_distinct_reasons_and_warnings_are_bounded(caplog):
    statistics = CacheStatistics()
    for number in range(2 * REASONS_MAX):
        statistics.record_bypass(str(number))
    assert statistics.snapshot().bypasses["other reasons"] == REASONS_MAX
    assert len(caplog.records) == REASONS_MAX + 1


def test_consistently_slow_lookups_warn_once(caplog):
    break_even = BreakEven("my-model")

    def call(size, lookup_s):
        break_even.record_lookup(size, lookup_s)
        break_even.record_compute(size, 1.0)

    for size, lookup_s in [(100, 0.5), *[(100, 2.0)] * (WINDOW - 1), (1000, 2.0)]:
        call(size, lookup_s)
    assert not caplog.messages
    for _ in range(3):
        call(100, 2.0)
    [warning] = caplog.messages
    assert "my-model costs this device more than it saves: a lookup takes 2000.00 ms and a call 1000.00 ms" in warning


@pytest.mark.parametrize(("variable_s", "is_named"), [(0.1, False), (1.0, True)])
def test_warning_names_a_variable_only_if_it_slows_the_lookup(caplog, variable_s, is_named):
    break_even = BreakEven()
    for _ in range(WINDOW):
        break_even.record_lookup(1, 2.0)
        break_even.record_costliest("table", variable_s)
    break_even.record_compute(1, 1.0)
    [warning] = caplog.messages
    assert ("Checking table costs the most" in warning) == is_named


def test_simultaneous_lookups_count_as_one():
    break_even = BreakEven()
    break_even.record_compute(1, 1.0)
    for call in range(2 * WINDOW):
        break_even.sample_lookup(1, 0.01 * call, 2.0)
    assert break_even.find_loss(1) is None
    for call in range(1, WINDOW):
        break_even.sample_lookup(1, 3.0 * call, 2.0)
    assert break_even.find_loss(1) == (2.0, 1.0)


@pytest.mark.parametrize("bound", ["PENDING_BYTES_MAX", "PENDING_MAX"])
def test_full_queue_applies_backpressure(monkeypatch, bound):
    monkeypatch.setattr(write_behind, bound, 0)
    cache = model_cache.ModelCache(client := FakeClient(), exact=True)
    for count in (1, 2, 3):
        cache.store({bytes([count]) * 32: 1}, "model", "1", 1.0)
        assert len(client.stored) == count
    assert cache.statistics.snapshot().bypasses == {}


def test_failed_write_is_reported():
    cache = model_cache.ModelCache(client := FakeClient(), exact=True)
    assert cache.probe_node()
    client.fails_after = 0
    cache.store({bytes(32): 1}, "model", "1", 1.0)
    cache.flush()
    assert list(cache.statistics.snapshot().bypasses) == ["failed to store an image's features"]
