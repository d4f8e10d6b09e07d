"""Parsing times and merging labels."""

from datetime import datetime, timedelta
from functools import reduce

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.labels import LABELS_MAX, ImageLabel, add_label, covers, merge_labels, parse_time

HOUR_AGO_S, NOW_S = 1_798_200_000, 1_798_203_600
LOCAL = datetime.fromtimestamp(HOUR_AGO_S)


@pytest.mark.parametrize(
    "value",
    ["1h", " 60 m", "1798200000", "2026-12-25T12:00Z", "2026-12-25 13:00+01:00", str(LOCAL), LOCAL, timedelta(hours=1)],
)
def test_spellings_of_one_time(value):
    assert parse_time("since", value, NOW_S) == HOUR_AGO_S


@pytest.mark.parametrize(
    "value", ["", "30", "2026", "-1h", "9" * 400, "0001-01-01", float("nan"), 10**400, True, b"1h"]
)
def test_ambiguous_or_impossible_time_is_rejected(value):
    with pytest.raises(InvalidValue, match=r"since .*expected an age"):
        parse_time("since", value, NOW_S)


def test_close_sightings_of_one_camera_merge():
    labels = [ImageLabel("", camera, at, at) for camera, at in zip("aaaba", (100, 150, 125, 130, 900), strict=True)]
    merged = reduce(merge_labels, [ImageLabel("x"), *labels, ImageLabel("x")], [])
    assert merged == [ImageLabel("x"), labels[4], ImageLabel("", "a", 100, 150), labels[3]]


def test_label_never_displaces_another():
    labels = [ImageLabel("", "a", at, at) for at in range(100, 3000, 100)]
    assert reduce(merge_labels, labels, []) == labels[::-1]
    assert len(labels) > LABELS_MAX


def test_simultaneous_sightings_that_were_joined_still_cover_both_names():
    sightings = [ImageLabel(camera="door", name=name, time=3600.0 * hour) for hour in range(1, 9) for name in "ab"]
    labels = []
    for label in *sightings, ImageLabel(camera="door", name="a", time=1e6):
        labels = add_label(labels, label)
    assert all(covers(labels, sighting) for sighting in sightings)
    assert not covers(sightings[:1], sightings[1])
