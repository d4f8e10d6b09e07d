"""Tests for the traffic history and its wire format."""

from __future__ import annotations

from edgecache.node.monitoring.recent_traffic import COARSE_STEP_S, FINE_STEP_S, RecentTraffic, add_series
from edgecache.protocol import messages, monitoring
from edgecache.protocol.monitoring import Issue, Report, Traffic


def traffic(count: int) -> Traffic:
    return Traffic([count] * 6, [count] * 6, [count] * 6)


def test_history_keeps_exactly_the_last_hour() -> None:
    history = RecentTraffic(0)
    for second in range(7203):
        history.advance(second, total := traffic(second))
    assert history.series(total, COARSE_STEP_S) == [traffic(57)] + [traffic(60)] * 59
    assert history.series(total, FINE_STEP_S) == [traffic(2)] + [traffic(5)] * 59
    history.advance(1e9, total)
    assert history.series(total, COARSE_STEP_S) == [None] * 60


def test_first_request_appears_immediately() -> None:
    assert RecentTraffic(0).series(traffic(1), COARSE_STEP_S) == [traffic(1)]


def test_series_of_different_ages_align_at_the_present() -> None:
    assert add_series([[traffic(1)], [traffic(2), None, traffic(4)]]) == [traffic(3), traffic(0), traffic(4)]


def test_largest_report_fits_in_a_message() -> None:
    issues = [Issue(name, *["\U0001f4f7" * monitoring.TEXT_CHARS_MAX] * 3) for name in monitoring.COMPONENTS]
    times = {bytes([number]) * 32: 0.1 for number in range(monitoring.INFERENCE_TIMES_MAX)}
    series = [traffic(2**60)] * monitoring.HISTORY_POINTS
    room = monitoring.RoomEvidence([monitoring.MissCounts(*[2**60] * 5)] * monitoring.ROOM_HOURS, "--memory")
    activity = messages.Activity(
        "x" * 512, *[2**60] * 7, Report(issues, 1, 1, times, series[0], series, series, room=room)
    )
    assert len(head := messages.encode(activity)) < 2**16
    assert messages.decode(activity.kind, head) == activity


def test_encode_that_ends_in_the_next_period_causes_no_negative_count():
    history, zeros = RecentTraffic(0.0), [0] * 6
    history.advance(FINE_STEP_S, Traffic([0, 0, 0, 0, 0, 1], zeros, zeros))
    encoded = Traffic([0, 0, 0, 0, 1, 0], zeros, zeros)
    assert history.series(encoded, FINE_STEP_S)[0] == encoded
