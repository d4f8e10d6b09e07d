"""Arrival times in the network link model."""

from __future__ import annotations

import random
import statistics
from dataclasses import replace

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations.machines.links import (
    LINKS,
    PACKET_BYTES,
    RETRANSMIT_TIMEOUT_S,
    AccessLink,
    Channel,
    NetworkPath,
    get_link,
    parse_link,
)
from edgecache.simulations.machines.network import InMemoryNetwork

PLAIN = replace(LINKS["lan"], delay_s=0.01, jitter_s=0.0, up_bytes_per_s=1e5, down_bytes_per_s=2e5)
FAST = replace(PLAIN, up_bytes_per_s=1e12, down_bytes_per_s=1e12)  # Only the window limits it.


def path(source: AccessLink, target: AccessLink, seed: int = 1) -> NetworkPath:
    return NetworkPath(source, target, random.Random(seed))


def test_transfer_takes_bottleneck_time_plus_both_delays() -> None:
    assert path(AccessLink(PLAIN), AccessLink(PLAIN)).transmit(5.0, 10_000) == pytest.approx(5.0 + 0.1 + 0.02)


def test_transfers_to_all_peers_queue_on_the_senders_link() -> None:
    sender = AccessLink(PLAIN)
    first, second = path(sender, AccessLink(PLAIN)), path(sender, AccessLink(PLAIN))
    assert first.transmit(0.0, 10_000) == pytest.approx(0.12)
    assert second.transmit(0.0, 10_000) == pytest.approx(0.22)


def test_two_senders_queue_on_the_receivers_link() -> None:
    receiver = AccessLink(PLAIN)
    arrivals = [path(AccessLink(PLAIN), receiver).transmit(0.0, 40_000) for _ in range(4)]
    assert arrivals == pytest.approx([0.42, 0.42, 0.62, 0.82])  # The receiver keeps up with two senders.


def test_a_single_packet_does_not_wait_for_payloads_of_other_connections() -> None:
    sender, receiver = AccessLink(PLAIN), AccessLink(PLAIN)
    path(sender, receiver).transmit(0.0, 1_000_000)
    assert path(sender, receiver).transmit(0.0, PACKET_BYTES) == pytest.approx(0.02 + PACKET_BYTES / 1e5)


def test_a_packet_does_not_overtake_its_own_connection() -> None:
    route = path(AccessLink(PLAIN), AccessLink(PLAIN))
    assert route.transmit(0.0, 1_000_000) <= route.transmit(0.0, 100)


def test_on_a_shared_channel_every_byte_is_sent_twice() -> None:
    wifi = replace(PLAIN, is_shared=True)
    channel = Channel(1e5)
    assert path(AccessLink(wifi, channel), AccessLink(wifi, channel)).transmit(0.0, 10_000) == pytest.approx(0.22)


def test_jitter_has_its_mean_and_never_reorders() -> None:
    jittery = replace(PLAIN, jitter_s=0.005)
    route = path(AccessLink(jittery), AccessLink(PLAIN))
    arrivals = [route.transmit(float(second), 0) for second in range(4000)]
    assert arrivals == sorted(arrivals)
    delays = [arrival - second for second, arrival in enumerate(arrivals)]
    assert sum(delays) / len(delays) == pytest.approx(0.025, rel=0.05)


def test_packet_loss_adds_retransmission_delay() -> None:
    lossy = replace(PLAIN, loss=0.1)
    route = path(AccessLink(lossy), AccessLink(PLAIN))
    late = [
        arrival - 10 * second - 0.02
        for second in range(4000)
        if (arrival := route.transmit(10.0 * second, 10)) > 10 * second + 0.021
    ]
    assert len(late) / 4000 == pytest.approx(0.1, abs=0.02)
    assert statistics.median(late) == pytest.approx(0.04 + RETRANSMIT_TIMEOUT_S, abs=0.001)
    assert max(late) > 0.4  # lost twice


@pytest.mark.parametrize(("packets", "round_trips"), [(10, 0), (11, 1), (30, 1), (31, 2), (70, 2), (71, 3)])
def test_window_starts_at_ten_packets_and_doubles_however_the_bytes_are_written(packets: int, round_trips: int) -> None:
    expected = pytest.approx(1.02 + 0.04 * round_trips)
    assert path(AccessLink(FAST), AccessLink(FAST)).transmit(1.0, packets * PACKET_BYTES) == expected
    route = path(AccessLink(FAST), AccessLink(FAST))
    assert max(route.transmit(1.0, PACKET_BYTES) for _ in range(packets)) == expected


@pytest.mark.parametrize(("pause_s", "round_trips"), [(0.1, 0), (5.0, 2)])
def test_window_starts_small_again_after_a_pause(pause_s: float, round_trips: int) -> None:
    route = path(AccessLink(FAST), AccessLink(FAST))
    now = route.transmit(1.0, 70 * PACKET_BYTES) + pause_s
    assert route.transmit(now, 70 * PACKET_BYTES) == pytest.approx(now + 0.02 + 0.04 * round_trips)


@pytest.mark.parametrize("loss", [0.001, 0.01, 0.03])
def test_loss_limits_throughput_as_in_the_mathis_formula(loss: float) -> None:
    packets = 200_000
    elapsed_s = path(AccessLink(replace(FAST, loss=loss)), AccessLink(FAST)).transmit(0.0, packets * PACKET_BYTES)
    assert packets / (elapsed_s / 0.04) == pytest.approx((1.5 / loss) ** 0.5, rel=0.15)


def test_a_slow_device_is_slow_in_both_directions() -> None:
    slow = AccessLink(PLAIN)
    slow.extra_delay_s = 0.3
    assert (
        path(slow, AccessLink(PLAIN)).transmit(0.0, 0)
        == path(AccessLink(PLAIN), slow).transmit(0.0, 0)
        == pytest.approx(0.32)
    )


@pytest.mark.parametrize("kind", ["wifi", "lan", "4g"])
def test_given_figures_are_those_between_two_devices(kind: str) -> None:
    network = InMemoryNetwork(parse_link(f"{kind}:mbit=8,delay_ms=5,loss=0.1"))
    sender, receiver = network.host("a"), network.host("b")
    arrivals = [sender.access.transmit_packet(0.0, 0, receiver.access, sender.rng) for _ in range(5000)]
    assert arrivals.count(None) == pytest.approx(500, rel=0.15)
    assert statistics.mean(filter(None, arrivals)) == pytest.approx(0.005, rel=0.05)
    lossless = InMemoryNetwork(parse_link(f"{kind}:mbit=8,delay_ms=5,loss=0"))
    assert lossless.path("a", "b").transmit(0.0, 10**7) == pytest.approx(10, rel=0.01)


@pytest.mark.parametrize(
    ("figures", "message"),
    [
        ("mbit=0", "link.mbit = '0': expected a number from 0.1 to 100000"),
        ("mbit=nan", "link.mbit = 'nan'"),
        ("mbit", "link.mbit = ''"),
        ("delay_ms=501", "from 0.01 to 500"),
        ("loss=3%", "link.loss = '3%': expected a number from 0 to 0.1"),
        ("delay=3", "unknown link setting 'delay'; choose from mbit, delay_ms, loss"),
    ],
)
def test_invalid_figure_is_named_with_its_limits(figures: str, message: str) -> None:
    with pytest.raises(InvalidValue, match=message):
        parse_link(f"wifi:{figures}")


def test_unknown_link_error_lists_choices() -> None:
    with pytest.raises(InvalidValue, match="unknown link 'token-ring'; choose from lan, loopback, wifi, 4g, 5g, wan"):
        get_link("token-ring")
