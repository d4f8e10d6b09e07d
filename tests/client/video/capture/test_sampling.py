"""Tests for frame sampling and timestamps."""

from __future__ import annotations

import math

import pytest
from edgecache.client.video.capture.sampling import LiveSampler, Sampler, Timeline, check_fps
from edgecache.protocol.errors import InvalidValue


def taken(rate: float, fps: float, seconds: float = 10) -> list[float]:
    sampler = Sampler(fps, 1 / rate)
    times = [number / rate for number in range(round(seconds * rate))]
    return [time for time in times if sampler.sample(time)]


@pytest.mark.parametrize("rate", [5, 12.5, 24, 25, 29.97, 30, 60])
def test_sample_rate_is_independent_of_source_rate(rate: float) -> None:
    times = taken(rate, 5)
    assert len(times) == pytest.approx(50, abs=1)
    assert all(abs(time - number / 5) <= 0.5 / rate + 1e-9 for number, time in enumerate(times))


def test_rate_above_source_rate_selects_every_frame() -> None:
    assert len(taken(10, 100)) == 100


def test_jitter_loses_no_frames() -> None:
    sampler = Sampler(5, 0.2)
    assert all(sampler.sample(number / 5 + 0.03 * (-1) ** number) for number in range(100))


def test_after_a_gap_there_is_no_burst() -> None:
    sampler = Sampler(5, 1 / 30)
    assert sampler.sample(0)
    assert [sampler.sample(60 + number / 30) for number in range(4)] == [True, False, False, False]


def test_timeline_is_monotonic() -> None:
    timeline = Timeline(0.1)
    times = [100.0, 100.1, None, 100.3, 0.0, 0.1, math.nan, 5.0]
    assert [timeline.advance(time) for time in times] == pytest.approx([0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 5.4])


@pytest.mark.parametrize("fps", [0, -1, math.nan, math.inf, 1001])
def test_invalid_frame_rate_is_rejected(fps: float) -> None:
    with pytest.raises(InvalidValue, match="expected a frame rate"):
        check_fps(fps)


def test_bursts_are_sampled_and_dated_by_timestamp() -> None:
    sampler = LiveSampler(5, 0.1)
    ages = [sampler.sample(number / 10, number // 20 * 2) for number in range(2000)]
    assert [age is not None for age in ages] == [True, False] * 1000
    assert ages[-20::2] == pytest.approx([1.8 - number / 5 for number in range(10)], abs=0.05)
    assert 0 < sampler.hold_s < 0.2


@pytest.mark.parametrize("speed", [0, 0.995, 1.005])
def test_wrong_camera_clock_neither_stops_nor_backdates_frames(speed: float) -> None:
    sampler = LiveSampler(5, 0.1)
    ages = [age for number in range(10_000) if (age := sampler.sample(speed * number / 10, number / 10)) is not None]
    assert len(ages) >= 2000
    assert max(ages) < 0.01


def test_source_that_outruns_real_time_is_not_held_back() -> None:
    sampler = LiveSampler(5, 0.2)
    for number in range(400):
        sampler.sample(number / 5, number / 10)
    assert sampler.hold_s == 0
