"""Network link models: delay, jitter, bandwidth, packet loss and cost per byte.

A path between two devices crosses both of their access links. It carries a TCP stream, so a lost packet shows up as
retransmission delay and head-of-line blocking.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from types import MappingProxyType

from ...common.command_line import suggest_closest
from ...protocol.errors import InvalidValue

PACKET_BYTES = 1448  # The TCP payload of a 1,500-byte Ethernet frame.
MEGABIT = 1e6 / 8
# Linux retransmits after one round trip if later packets reveal the loss (RFC 6675). A loss at the end of a flight
# takes two round trips plus a delayed ACK (tail loss probe, RFC 8985), or 200 ms if the probe is also lost.
DELAYED_ACK_S = 0.04
RETRANSMIT_TIMEOUT_S = 0.2
_TAIL_PACKETS = 3


@dataclass(frozen=True, slots=True, eq=False)
class Link:
    """The characteristics of one type of access link. `source` cites the origin of the figures."""

    name: str
    delay_s: float
    """The one-way delay from the device to the network core, excluding queueing."""
    jitter_s: float
    """Mean of the additional delay, exponentially distributed."""
    up_bytes_per_s: float
    down_bytes_per_s: float
    loss: float
    """The fraction of packets that are lost."""
    is_shared: bool
    """Whether all devices share one channel, as on Wi-Fi, where traffic between two devices crosses it twice."""
    joules_per_byte_sent: float
    joules_per_byte_received: float
    price_per_byte: float
    """Price of a byte in either direction, in USD."""
    source: str

    @property
    def round_trip_s(self) -> float:
        """The round-trip time to the network core, including the mean jitter."""
        return 2 * (self.delay_s + self.jitter_s)


@lru_cache(64)
def _combine_links(one: Link, other: Link) -> tuple[float, tuple[float, ...], float]:
    """Return the total delay, the mean jitters and the loss probability of a path across two links."""
    jitters_s = tuple(link.jitter_s for link in (one, other) if link.jitter_s)
    return one.delay_s + other.delay_s, jitters_s, 1 - (1 - one.loss) * (1 - other.loss)


LINKS: Mapping[str, Link] = MappingProxyType(
    {
        link.name: link
        for link in (
            Link(
                "lan", 0.00015, 0.00001, 117e6, 117e6, 0.0, False, 4e-9, 4e-9, 0.0,
                "estimated: 1 Gbit/s Ethernet less its framing, at 0.3 ms between two devices; energy: "
                "from 0.5 W of an active gigabit port at full rate",
            ),
            Link(
                "loopback", 0.00001, 0.0, 2e9, 2e9, 0.0, False, 0.0, 0.0, 0.0,
                "several nodes on one machine: 20 µs and 2 GB/s, measured with the peer protocol",
            ),
            Link(
                "wifi", 0.001, 0.001, 250 * MEGABIT, 250 * MEGABIT, 0.001, True, 2.3e-6, 1.1e-6, 0.0,
                "estimated: an 802.11ac channel of 80 MHz and two streams gives TCP about 250 Mbit/s nearby, at 2 ms "
                "a hop with its queue; energy: 283 and 137 mW per Mbit/s, Huang et al., MobiSys 2012: Wi-Fi of that "
                "year, so an upper bound",
            ),
            Link(
                "4g", 0.020, 0.010, 8 * MEGABIT, 20 * MEGABIT, 0.001, False, 3.5e-6, 0.42e-6, 2e-9,
                "20 Mbit/s down: median of 4G in India, Ookla, March 2025; 8 up and 60 ms estimated from the same "
                "company's 33 to 64 ms over all radio kinds; energy: 438 and 52 mW per Mbit/s, Huang et al., MobiSys "
                "2012; price: USD 2 a GB, estimated from tariffs for machines",
            ),
            Link(
                "5g", 0.015, 0.008, 15 * MEGABIT, 200 * MEGABIT, 0.0005, False, 0.9e-6, 0.1e-6, 2e-9,
                "203 Mbit/s down: median of 5G, Ookla, Q3 2023; 15 up and 46 ms: T-Mobile US on 5G, Ookla, first half "
                "of 2024; energy: a quarter of 4G's, Xu et al., SIGCOMM 2020; price as 4g",
            ),
            Link(
                "wan", 0.008, 0.002, 38 * MEGABIT, 84 * MEGABIT, 0.0002, False, 4e-9, 4e-9, 0.0,
                "84 down and 38 Mbit/s up: median of fixed broadband, Ookla, Q3 2023; 20 ms to a near data center and "
                "back estimated; flat rate; energy at the device is that of its Ethernet",
            ),
        )
    }
)  # fmt: skip


def get_link(name: str) -> Link:
    """Return the link type `name`. Raises `InvalidValue` if it is unknown."""
    if name not in LINKS:
        raise InvalidValue(f"unknown link {name!r}; choose from {', '.join(LINKS)}{suggest_closest(name, LINKS)}")
    return LINKS[name]


class Channel:
    """A FIFO queue with a fixed bandwidth."""

    __slots__ = ("_bytes_per_s", "_free_at")

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_at = 0.0

    def transmit(self, now: float, size: int) -> float:
        """Queue `size` bytes at time `now` and return the time at which their transmission completes.

        A single packet skips the queue, because Linux's default fq_codel (RFC 8290) prioritizes sparse flows. Otherwise
        a ping would wait behind the payloads of every other connection.
        """
        duration_s = size / self._bytes_per_s
        self._free_at = (self._free_at if self._free_at > now else now) + duration_s
        return now + duration_s if size <= PACKET_BYTES else self._free_at


class AccessLink:
    """The upstream and downstream channels that connect a device to the network, or a site to the cloud."""

    __slots__ = ("down", "extra_delay_s", "link", "up")

    def __init__(self, link: Link, channel: Channel | None = None) -> None:
        """Create the channels for `link`. On a shared medium, pass the `channel` that all devices use."""
        self.link = link
        self.up = channel or Channel(link.up_bytes_per_s)
        self.down = channel or Channel(link.down_bytes_per_s)
        self.extra_delay_s = 0.0
        """Additional delay of a slow device."""

    def transmit_packet(self, now: float, size: int, target: AccessLink, rng: random.Random) -> float | None:
        """Send one packet at time `now` and return its arrival time at `target`, or None if it is lost."""
        delay_s, jitters_s, loss = _combine_links(self.link, target.link)
        if loss and rng.random() < loss:
            return None
        up_at, down_at = self.up.transmit(now, size), target.down.transmit(now, size)
        at = (up_at if up_at > down_at else down_at) + delay_s + self.extra_delay_s + target.extra_delay_s
        for jitter_s in jitters_s:
            at -= jitter_s * math.log(1.0 - rng.random())
        return at


class NetworkPath:
    """One direction of a TCP connection between two access links. Bytes arrive in order."""

    __slots__ = ("_arrived_at", "_delay_s", "_jitters_s", "_loss", "_rng", "_round_trip_s", "_source", "_target")

    def __init__(self, source: AccessLink, target: AccessLink, rng: random.Random) -> None:
        self._source = source
        self._target = target
        self._rng = rng
        self._delay_s, self._jitters_s, self._loss = _combine_links(source.link, target.link)
        self._round_trip_s = source.link.round_trip_s + target.link.round_trip_s
        self._arrived_at = 0.0

    def transmit(self, now: float, size: int) -> float:
        """Send `size` bytes at time `now` and return the arrival time of the last byte."""
        source, target = self._source, self._target
        # Packets are forwarded as they arrive, so the slower channel is the bottleneck. A shared channel such as Wi-Fi
        # is used twice: to the access point and from it.
        up_at, down_at = source.up.transmit(now, size), target.down.transmit(now, size)
        at = (up_at if up_at > down_at else down_at) + self._delay_s + source.extra_delay_s + target.extra_delay_s
        for jitter_s in self._jitters_s:
            at -= jitter_s * math.log(1.0 - self._rng.random())
        if self._loss:
            at += self._retransmission_delay_s(size)
        if at > self._arrived_at:
            self._arrived_at = at
        return self._arrived_at

    def _retransmission_delay_s(self, size: int) -> float:
        """Sample the delay that packet loss adds to a transfer of `size` bytes. It is usually 0."""
        packets = max(1, math.ceil(size / PACKET_BYTES))
        is_lost = self._rng.random() < 1 - (1 - self._loss) ** packets
        if not is_lost:
            return 0.0
        if self._rng.random() < min(1.0, _TAIL_PACKETS / packets):
            delay_s = 2 * self._round_trip_s + DELAYED_ACK_S
        else:
            delay_s = self._round_trip_s
        timeout_s = RETRANSMIT_TIMEOUT_S
        while self._rng.random() < self._loss:  # The retransmission may be lost too.
            delay_s += timeout_s
            timeout_s *= 2
        return delay_s
