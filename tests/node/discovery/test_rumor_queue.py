"""Tests for the order and retransmit limit of queued rumors."""

from __future__ import annotations

import pytest
from edgecache.node.discovery.rumor_queue import RUMOR_BYTES_MAX, RUMORS_MAX, SKIPPED_MAX, RumorQueue


def test_retransmit_limit_scales_with_cluster_size() -> None:
    for members, times in ((5, 4), (50, 8), (200, 12)):
        rumors = RumorQueue()
        rumors.add("x", b"x is dead")
        sent = 0
        while rumors.take(1000, members):
            sent += 1
        assert (sent, len(rumors)) == (times, 0)


def test_least_transmitted_rumors_that_fit_are_sent_first() -> None:
    rumors = RumorQueue()
    rumors.add("old", b"o" * 100)
    rumors.take(1000, 200)
    rumors.add("new", b"n" * 100)
    rumors.add("large", b"l" * 150)
    assert rumors.take(200, 200) == [b"n" * 100, b"o" * 100]
    assert rumors.take(200, 200) == [b"l" * 150]
    rumors.check()


def test_a_later_rumor_about_one_subject_replaces_the_earlier() -> None:
    rumors = RumorQueue()
    rumors.add("x", b"x is suspected")
    rumors.take(1000, 5)
    rumors.add("x", b"x is alive")
    assert rumors.take(1000, 5) == [b"x is alive"]
    rumors.drop("x")
    assert rumors.take(1000, 5) == []
    rumors.check()


def test_full_queue_evicts_most_transmitted_rumor() -> None:
    rumors = RumorQueue()
    for number in range(RUMORS_MAX):
        rumors.add(f"{number}", b"%d" % number)
    rumors.take(1, 200)
    rumors.add("one more", b"one more")
    assert len(rumors) == RUMORS_MAX
    assert b"one more" in rumors.take(100_000, 200)
    assert b"0" not in rumors.take(100_000, 200)
    rumors.check()


def test_oversized_rumor_is_not_queued() -> None:
    rumors = RumorQueue()
    rumors.add("x", bytes(RUMOR_BYTES_MAX + 1))
    assert len(rumors) == 0


def test_largest_rumor_is_queued_and_an_oversized_one_still_replaces_it():
    rumors = RumorQueue()
    rumors.add("x", bytes(RUMOR_BYTES_MAX))
    assert rumors.take(RUMOR_BYTES_MAX, 5) == [bytes(RUMOR_BYTES_MAX)]
    rumors.add("x", bytes(RUMOR_BYTES_MAX + 1))
    rumors.check()
    assert len(rumors) == 0


@pytest.mark.parametrize(("large", "expected"), [(SKIPPED_MAX - 1, [b"small"]), (SKIPPED_MAX, [])])
def test_search_for_a_rumor_that_fits_is_bounded(large, expected):
    rumors = RumorQueue()
    for number in range(large):
        rumors.add(str(number), bytes(100))
    rumors.add("small", b"small")
    assert rumors.take(99, 5) == expected


@pytest.mark.parametrize(("members", "times"), [(1, 4), (9, 4), (10, 8)])
def test_retransmit_limit_rises_at_ten_members(members, times):
    rumors = RumorQueue()
    rumors.add("x", b"x")
    assert sum(len(rumors.take(1, members)) for _ in range(20)) == times
