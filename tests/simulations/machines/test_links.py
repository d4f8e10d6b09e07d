"""Arrival times in the network link model."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations.machines.links import (
    DELAYED_ACK_S,
    LINKS,
    PACKET_BYTES,
    AccessLink,
    Channel,
    NetworkPath,
    get_link,
)

PLAIN = replace(LINKS["lan"], delay_s=0.01, jitter_s=0.0, up_bytes_per_s=1e6, down_bytes_per_s=2e6)


def path(source: AccessLink, target: AccessLink, seed: int = 1) -> NetworkPath:
    return NetworkPath(source, target, random.Random(seed))


def test_transfer_takes_bottleneck_time_plus_both_delays() -> None:
    assert path(AccessLink(PLAIN), AccessLink(PLAIN)).transmit(5.0, 100_000) == pytest.approx(5.0 + 0.1 + 0.02)


def test_transfers_to_all_peers_queue_on_the_senders_link() -> None:
    sender = AccessLink(PLAIN)
    first, second = path(sender, AccessLink(PLAIN)), path(sender, AccessLink(PLAIN))
    assert first.transmit(0.0, 100_000) == pytest.approx(0.12)
    assert second.transmit(0.0, 100_000) == pytest.approx(0.22)


def test_two_senders_queue_on_the_receivers_link() -> None:
    receiver = AccessLink(PLAIN)
    arrivals = [path(AccessLink(PLAIN), receiver).transmit(0.0, 400_000) for _ in range(4)]
    assert arrivals == pytest.approx([0.42, 0.42, 0.62, 0.82])  # A 2 MB/s receiver keeps up with two 1 MB/s senders.


def test_a_single_packet_does_not_wait_for_payloads_of_other_connections() -> None:
    sender, receiver = AccessLink(PLAIN), AccessLink(PLAIN)
    path(sender, receiver).transmit(0.0, 1_000_000)
    assert path(sender, receiver).transmit(0.0, PACKET_BYTES) == pytest.approx(0.02, abs=0.002)


def test_a_packet_does_not_overtake_its_own_connection() -> None:
    route = path(AccessLink(PLAIN), AccessLink(PLAIN))
    assert route.transmit(0.0, 1_000_000) == route.transmit(0.0, 100)


def test_on_a_shared_channel_every_byte_is_sent_twice() -> None:
    wifi = replace(PLAIN, is_shared=True)
    channel = Channel(1e6)
    assert path(AccessLink(wifi, channel), AccessLink(wifi, channel)).transmit(0.0, 100_000) == pytest.approx(0.22)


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
        arrival - second - 0.02
        for second in range(4000)
        if (arrival := route.transmit(float(second), 100)) > second + 0.021
    ]
    assert len(late) / 4000 == pytest.approx(0.1, abs=0.02)
    assert min(late) == pytest.approx(2 * 0.04 + DELAYED_ACK_S, abs=0.001)
    assert max(late) > 0.2  # lost twice


def test_a_slow_device_is_slow_in_both_directions() -> None:
    slow = AccessLink(PLAIN)
    slow.extra_delay_s = 0.3
    assert (
        path(slow, AccessLink(PLAIN)).transmit(0.0, 0)
        == path(AccessLink(PLAIN), slow).transmit(0.0, 0)
        == pytest.approx(0.32)
    )


def test_unknown_link_error_lists_choices() -> None:
    with pytest.raises(InvalidValue, match="unknown link 'token-ring'; choose from lan, loopback, wifi, 4g, 5g, wan"):
        get_link("token-ring")
