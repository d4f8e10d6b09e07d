"""The rules that choose a worker for an image and decide when it is late."""

import dataclasses
import math

import pytest
from edgecache.node.peers.work_sharing import worker_choice
from edgecache.node.peers.work_sharing.offer_table import Assignment, Estimate, Load
from edgecache.node.peers.work_sharing.worker_choice import LATE_BULK_S, LATE_S, LATE_UNTIMED_S, LOCAL_ENCODE_S_MIN


def worker(node="a", finish_s=1.0, **fields):
    usual = {"upload_s": 0.0, "round_s": 1.0, "lanes": 1, "ahead": 0, "has_room": True, "is_timed": True}
    return Estimate(node, finish_s, **usual | {"is_trial": False} | fields)


def assigned(estimate, *, is_bulk=False, uploaded_at=101.0):
    return Assignment(Load(b"", 1, is_bulk), estimate, 100.0, 1, uploaded_at)


@pytest.mark.parametrize(
    ("local", "expected_s"),
    [
        (worker(), 0.5),
        (worker(ahead=1), 1.0),
        (worker(is_timed=False), 0.0),
        (worker(is_timed=False, ahead=1), 1.0),
        (worker(finish_s=LOCAL_ENCODE_S_MIN, ahead=1), LOCAL_ENCODE_S_MIN),
        (worker(finish_s=0.9 * LOCAL_ENCODE_S_MIN, ahead=1), 0.0),
    ],
)
def test_member_must_beat_a_busy_encoder_and_halve_the_time_of_a_free_one(local, expected_s):
    assert worker_choice.time_to_beat_s(local) == expected_s


def test_this_node_wins_a_tie():
    ranked = worker_choice.rank_workers([worker("a", 0.5), worker("b", 0.49), worker("me")], "me", b"")
    assert [each.node for each in ranked] == ["b", "me", "a"]


@pytest.mark.parametrize(
    ("better", "finished"),
    [
        ([worker(finish_s=4.5)], 0),
        ([worker(finish_s=2.0)], 3),
        ([worker(finish_s=2.0), worker(finish_s=4.0)], 4),
        ([worker(finish_s=2.0, lanes=4, ahead=9)], 11),
        ([worker(finish_s=2.0, lanes=4, upload_s=0.5)], 6),
    ],
)
def test_slow_worker_gets_an_image_only_if_the_better_ones_cannot_finish_the_backlog_first(better, finished):
    slow, full = worker("slow", 4.5), [dataclasses.replace(each, has_room=False) for each in better]
    assert worker_choice.choose_for_backlog([*full, slow], finished) is None
    assert worker_choice.choose_for_backlog([*full, slow], finished + 1) is slow
    assert worker_choice.choose_for_backlog(full, 100) is None


@pytest.mark.parametrize(("slow_s", "expected"), [(2.0, 10 + 17), (100.0, 10 + 32)])
def test_window_fills_every_lane_twice_and_outlasts_the_slowest_round_up_to_a_limit(slow_s, expected):
    assert worker_choice.count_useful_images([worker(round_s=0.5, lanes=4), worker(round_s=slow_s)]) == expected
    assert worker_choice.count_useful_images([]) == 0


@pytest.mark.parametrize(
    ("assignment", "expected"),
    [
        (assigned(worker(finish_s=3.0, upload_s=0.5)), 106.0 + LATE_S),
        (assigned(worker(finish_s=3.0, upload_s=0.5), is_bulk=True), 106.0 + LATE_BULK_S),
        (assigned(worker(is_timed=False)), 101.0 + LATE_UNTIMED_S),
        (assigned(worker(), uploaded_at=None), 102.0 + LATE_BULK_S),
    ],
)
def test_worker_is_late_after_twice_its_estimate_or_eight_times_the_best_upload(assignment, expected):
    assert worker_choice.late_at(assignment, fastest_upload_s=0.25) == expected


@pytest.mark.parametrize(
    ("assignment", "local", "expected"),
    [
        (assigned(worker()), worker(finish_s=8.0), 103.0),
        (assigned(worker(is_trial=True)), worker(finish_s=8.0), 100.0),
        (assigned(worker(is_trial=True), is_bulk=True), worker(finish_s=8.0), 103.0),
        (assigned(worker()), worker(ahead=1), math.inf),
        (assigned(worker()), worker(is_timed=False), math.inf),
    ],
)
def test_free_encoder_takes_back_a_late_image_and_runs_alongside_a_trial(assignment, local, expected):
    assert worker_choice.take_back_at(assignment, local) == expected
