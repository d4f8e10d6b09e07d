"""Tests for the mDNS query schedule."""

from __future__ import annotations

import random
from itertools import pairwise

from edgecache.common.discovery.query_schedule import INTERVAL_MAX_S, QuerySchedule

DAY_S = 86_400


def query_times(schedule: QuerySchedule, seconds: range) -> list[int]:
    return [second for second in seconds if schedule.poll(second)]


def test_queries_back_off_but_never_stop() -> None:
    schedule = QuerySchedule(random.Random(1))
    schedule.reset(0.0)
    times = query_times(schedule, range(DAY_S))
    pauses = [later - earlier for earlier, later in pairwise([0, *times])]
    assert 30 <= pauses[0] <= 61
    growing = [pause for pause in pauses if pause < INTERVAL_MAX_S]
    assert all(later > 1.9 * earlier for earlier, later in pairwise(growing))
    assert set(pauses[len(growing) :]) == {INTERVAL_MAX_S}
    assert len(times) < 32


def test_network_change_resets_backoff() -> None:
    schedule = QuerySchedule(random.Random(1))
    schedule.reset(0.0)
    query_times(schedule, range(DAY_S))
    schedule.reset(DAY_S)
    assert DAY_S + 30 <= query_times(schedule, range(DAY_S, 2 * DAY_S))[0] <= DAY_S + 61
