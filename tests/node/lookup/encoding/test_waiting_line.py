"""The order of interactive images, before and while their callers keep leaving."""

import math
from random import Random

import pytest
from edgecache.node.lookup.encoding import waiting_line
from edgecache.node.lookup.encoding.waiting_line import DEPARTURE_TTL_S, Place, WaitingLine
from edgecache.node.lookup.tickets import Callers, Ticket


def create(arrived_at, *, needed_by=math.inf, nbytes=1, camera=0):
    callers = Callers()
    callers.join(needed_by)
    return Place(Ticket(camera=camera), callers, nbytes, False, arrived_at)


def line_up(*places, departures=0, left_at=10):
    """Return a line of `places`, from which some callers without a deadline have left after 2 s."""
    line = WaitingLine(Random(0))
    for place in places:
        line.add(place)
    for _ in range(departures):
        line.record_departure(left_at, create(left_at - 2))
    return line


@pytest.mark.parametrize(
    ("departures", "left_at", "expected"),
    [(1, 10, [5, 8, 9, 10]), (2, 10, [5, 10, 9, 8]), (2, 10 - DEPARTURE_TTL_S, [5, 8, 9, 10])],
)
def test_patient_callers_and_then_the_newest_go_first_while_callers_keep_leaving(departures, left_at, expected):
    line = line_up(*map(create, [5, 8, 9, 10]), departures=departures, left_at=left_at)
    assert [place.arrived_at for place in line.order(10)] == expected


def test_only_images_whose_callers_may_leave_unannounced_are_expendable():
    patient, announced, doubtful = create(5), create(9, needed_by=40), create(9)
    assert line_up(patient, announced, doubtful).list_expendable(10) == []
    assert line_up(patient, announced, doubtful, departures=2).list_expendable(10) == [doubtful]


def test_thumbnails_and_photographs_take_turns():
    sizes = [10**6] * 3 + [1] * 2
    line = line_up(*(create(0, nbytes=size) for size in sizes))
    line.record_start(0, create(0, nbytes=10**6))
    assert [place.nbytes for place in line.order(0)] == [1, 10**6, 1, 10**6, 10**6]


@pytest.mark.parametrize(("arrived_at", "needed_by", "yields"), [(9.5, 12, True), (8.9, 12, False), (9.5, 40, False)])
def test_camera_that_was_just_served_yields_only_a_new_place_and_only_to_an_equal(arrived_at, needed_by, yields):
    served, late = create(arrived_at, needed_by=needed_by, camera=1), create(10, needed_by=12.5, camera=2)
    line = line_up(served, late)
    line.record_start(8, create(8, camera=1))
    assert line.choose_to_refuse(late, [served], round_s=1) is (served if yields else late)


def test_camera_whose_turn_is_next_takes_no_second_place_from_another():
    first = create(8.5, needed_by=12.5, camera=1)
    other = create(9.5, needed_by=13.5, camera=2)
    second = create(10, needed_by=14, camera=1)
    line = line_up(first, other, second)
    line.record_start(7, create(7, camera=1))
    line.record_start(8, create(8, camera=2))
    assert line.choose_to_refuse(second, [first, other], round_s=1) is second


def test_forgotten_camera_counts_as_new(monkeypatch):
    monkeypatch.setattr(waiting_line, "CAMERAS_MAX", 2)
    line = line_up(*(create(10, camera=camera) for camera in (3, 2, 1)), departures=2)
    for camera in 1, 2, 3:
        line.record_start(9, create(9, camera=camera))
    assert [place.ticket.camera for place in line.order(10)] == [1, 2, 3]
