"""How a client bounds the stamps of its writes."""

import random
from contextlib import suppress

import pytest
from edgecache.node.ordering.stamp_clock import StampClock
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.fences import LEAD_MAX, STAMPS_PER_S, WINDOW_S, Fence, FenceExpired, WriteClock
from edgecache.protocol.payload import STAMP_MAX

NOW = 1_800_000_000 * STAMPS_PER_S


def new_clock(reading=NOW):
    clock = WriteClock(random.Random(0))
    clock.record_clock(reading, 100.0, 0)
    return clock


def test_older_nodes_get_no_fence():
    assert WriteClock(random.Random(0)).fence(1, 0.0) is None


def test_ceiling_follows_the_nodes_clock_and_the_elapsed_time():
    assert new_clock().fence(7, 160.0, 1.0) == Fence(7, 0, NOW + int((61 + WINDOW_S) * STAMPS_PER_S))
    assert new_clock(STAMP_MAX).fence(7, 160.0).ceiling == STAMP_MAX


def test_later_writes_supersede_an_abandoned_one_even_on_a_node_whose_clock_is_behind():
    clock = new_clock()
    clock.abandon(abandoned := clock.fence(1, 100.0), 100.0)
    clock.record_clock(NOW // 2, 101.0, 0)
    later = clock.fence(2, 101.0)
    assert abandoned.ceiling == later.floor < later.ceiling


def test_repeated_cancellations_do_not_gain_a_window_each_beside_a_wrong_clock():
    clock = new_clock()
    for _ in range(40):
        clock.abandon(fence := clock.fence(1, 100.0), 100.0)
        clock.record_clock(fence.ceiling + 1, 100.0, LEAD_MAX + 1)
    assert fence.ceiling - NOW < 4 * WINDOW_S * STAMPS_PER_S


@pytest.mark.parametrize("lead", range(STAMPS_PER_S // 16 - 40, STAMPS_PER_S // 16 + 40, 8))
def test_second_attempt_succeeds_wherever_the_nodes_clock_is_above_the_floor(lead):
    client, node = WriteClock(random.Random(0)), StampClock(random.Random(0), lambda: 0.0)
    client.record_clock(node.latest, 0.0, LEAD_MAX + 1)
    client.abandon(abandoned := client.fence(1, 0.0), 0.0)
    node.observe(abandoned.ceiling + lead)
    client.record_clock(node.latest, 0.0, LEAD_MAX + 1)
    fence = client.fence(2, 0.0)
    assert fence.floor < node.issue(0, 0.0, fence) <= fence.ceiling


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("reads_clock", [False, True])
def test_lead_never_exceeds_one_window_however_many_writes_fail(seed, reads_clock):
    rng, now, delay_max_s = random.Random(seed), 100.0, 30.0 * (seed % 2)
    node = StampClock(rng, lambda: now)
    clients = [new_clock() for _ in range(1 + 2 * seed)]
    in_flight, abandoned, failures = [], dict.fromkeys(clients, 0), 0

    def wall_s():
        return NOW / STAMPS_PER_S + now - 100

    for _ in range(4000):
        now += rng.expovariate(100)
        if not (client := rng.choice(clients)).wait_s(now):
            delay_s = rng.choice([0, 0, delay_max_s])
            fence = client.fence(1, now, delay_s, was_late=rng.random() < 0.2)
            assert fence.floor == abandoned[client] < fence.ceiling
            with suppress(FenceExpired):
                node.issue(0, wall_s(), fence)
            in_flight.append((client, fence, delay_s))
        assert node.read_lead(wall_s()) / STAMPS_PER_S < WINDOW_S + delay_max_s + 0.01
        if in_flight and rng.random() < 0.9:
            client, fence, delay_s = in_flight.pop(rng.randrange(len(in_flight)))
            if reads_clock:
                client.record_clock(node.read(wall_s()), now, node.read_lead(wall_s()))
            client.abandon(fence, now, delay_s)
            abandoned[client] = max(abandoned[client], fence.ceiling)
            failures += 1
    assert failures > 20


def test_one_failure_or_slow_ones_delay_no_write():
    clock = new_clock()
    clock.abandon(clock.fence(1, 100.0), 100.0)
    assert clock.wait_s(100.0) == 0
    for now in 100.0, 100.5, 101.0:
        clock.abandon(clock.fence(2, now), now + 0.5)
        assert clock.wait_s(now + 0.5) == 0


@pytest.mark.parametrize(("lead", "was_late"), [(LEAD_MAX + 1, False), (60 * STAMPS_PER_S, True)])
def test_write_beside_a_wrong_clock_gets_a_whole_window(lead, was_late):
    clock = WriteClock(random.Random(0))
    clock.record_clock(NOW, 100.0, lead)
    assert clock.fence(1, 100.0, was_late=was_late).ceiling == NOW + WINDOW_S * STAMPS_PER_S


def test_idle_client_does_not_restore_a_lead_that_has_passed():
    clock = WriteClock(random.Random(0))
    clock.record_clock(NOW + 60 * STAMPS_PER_S, 100.0, 60 * STAMPS_PER_S)
    clock.abandon(clock.fence(1, 200.0), 200.0)
    assert clock.fence(2, 200.0).floor == NOW + (100 + WINDOW_S) * STAMPS_PER_S


def test_reading_a_clock_that_is_far_behind_delays_a_write_by_at_most_one_window():
    clock = new_clock()
    fence = clock.fence(1, 100.0)
    clock.record_clock(NOW // 2, 100.0, 0)
    clock.abandon(fence, 100.0)
    assert clock.wait_s(100.0) == WINDOW_S


def test_header_round_trips():
    assert Fence.parse(str(fence := Fence(1, 0, STAMP_MAX)), "Fence") == fence


@pytest.mark.parametrize(
    "text", ["", "1 2", "1 2 3 4", "1 -2 3", "1 2 x", "1 2 ٣", f"1 2 {STAMP_MAX + 1}", "1 2 " + "9" * 5000]
)
def test_malformed_header_is_rejected(text):
    with pytest.raises(InvalidValue, match=r"^Fence .*expected"):
        Fence.parse(text, "Fence")
