"""Tests for bypass accounting and the break-even decision."""

import pytest
from edgecache.client import write_behind
from edgecache.client.integrations import model_cache
from edgecache.client.integrations.statistics import REASONS_MAX, RETRY_INTERVAL, WINDOW, BreakEven, CacheStatistics

from tests.client.integrations.fake_client import FakeClient


def test_distinct_reasons_and_warnings_are_bounded(caplog):
    statistics = CacheStatistics()
    for number in range(2 * REASONS_MAX):
        statistics.record_bypass(str(number))
    assert statistics.snapshot().bypasses["other reasons"] == REASONS_MAX
    assert len(caplog.records) == REASONS_MAX + 1


def test_slow_lookups_are_bypassed_until_a_retry_is_fast():
    break_even = BreakEven()
    break_even.record_compute(100, 1.0)
    for _ in range(WINDOW):
        assert not break_even.should_bypass(100)
        break_even.record_lookup(100, 2.0)
    assert sum(break_even.should_bypass(100) for _ in range(RETRY_INTERVAL)) == RETRY_INTERVAL - 1
    assert not break_even.should_bypass(1000)
    break_even.record_lookup(100, 0.5)
    assert not break_even.should_bypass(100)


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
    assert list(cache.statistics.snapshot().bypasses) == ["failed to store an image's features"]
