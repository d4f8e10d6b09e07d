"""How a client bounds the stamps of its writes."""

import random

import pytest
from edgecache.node.ordering.stamp_clock import StampClock
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.fences import STAMPS_PER_S, WINDOW_S, Fence, WriteClock
from edgecache.protocol.payload import STAMP_MAX

NOW = 1_800_000_000 * STAMPS_PER_S


def new_clock(reading=NOW):
    clock = WriteClock(random.Random(0))
    clock.record_clock(reading, 100.0)
    return clock


def test_older_nodes_get_no_fence():
    assert WriteClock(random.Random(0)).fence(1, 0.0) is None


def test_ceiling_follows_the_nodes_clock_and_the_elapsed_time():
    assert new_clock().fence(7, 160.0, 1.0) == Fence(7, 0, NOW + int((61 + WINDOW_S) * STAMPS_PER_S))
    assert new_clock(STAMP_MAX).fence(7, 160.0).ceiling == STAMP_MAX


def test_later_writes_supersede_an_abandoned_one_even_on_a_node_whose_clock_is_behind():
    clock = new_clock()
    clock.abandon(abandoned := clock.fence(1, 100.0))
    clock.record_clock(NOW // 2, 101.0)
    later = clock.fence(2, 101.0)
    assert abandoned.ceiling == later.floor < later.ceiling


def test_repeated_cancellations_do_not_gain_a_window_each():
    clock = new_clock()
    for _ in range(40):
        clock.abandon(fence := clock.fence(1, 100.0))
        clock.record_clock(fence.ceiling + 1, 100.0)
    assert fence.ceiling - NOW < 4 * WINDOW_S * STAMPS_PER_S


@pytest.mark.parametrize("lead", range(STAMPS_PER_S // 16 - 40, STAMPS_PER_S // 16 + 40, 8))
def test_second_attempt_succeeds_wherever_the_nodes_clock_is_above_the_floor(lead):
    client, node = WriteClock(random.Random(0)), StampClock(random.Random(0), lambda: 0.0)
    client.record_clock(node.latest, 0.0)
    client.abandon(abandoned := client.fence(1, 0.0))
    node.observe(abandoned.ceiling + lead)
    client.record_clock(node.latest, 0.0)
    fence = client.fence(2, 0.0)
    assert fence.floor < node.issue(0, 0.0, fence) <= fence.ceiling


def test_header_round_trips():
    assert Fence.parse(str(fence := Fence(1, 0, STAMP_MAX)), "Fence") == fence


@pytest.mark.parametrize(
    "text", ["", "1 2", "1 2 3 4", "1 -2 3", "1 2 x", "1 2 ٣", f"1 2 {STAMP_MAX + 1}", "1 2 " + "9" * 5000]
)
def test_malformed_header_is_rejected(text):
    with pytest.raises(InvalidValue, match=r"^Fence .*expected"):
        Fence.parse(text, "Fence")
