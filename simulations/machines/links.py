"""Network link models: delay, jitter, bandwidth, packet loss and cost per byte.

A path between two devices crosses both of their access links. It carries a TCP stream, which sends one congestion
window per round trip. A lost packet shrinks that window, and delays the bytes behind it until it is retransmitted.

As with Linux's CUBIC, the window starts at ten packets, doubles with each round trip until the first loss, and shrinks
after a loss or a pause. A write that lasts over 100 ms arrives in pieces, and takes turns with other connections.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from types import MappingProxyType

from ...common.command_line import suggest_closest
from ...protocol.errors import InvalidValue

PACKET_BYTES = 1448  # The TCP payload of a 1,500-byte Ethernet frame.
MEGABIT = 1e6 / 8
INITIAL_WINDOW_BYTES = 10 * PACKET_BYTES  # RFC 6928
_WINDOW_BYTES_MIN = 2 * PACKET_BYTES
# CUBIC, which Linux uses by default (RFC 9438). At the loss rates of a radio, it stays in its Reno-friendly region,
# where the window grows by a constant amount per round trip.
_DECREASE = 0.7
_INCREASE_BYTES = 3 * (1 - _DECREASE) / (1 + _DECREASE) * PACKET_BYTES
# Linux retransmits after one round trip if later packets reveal the loss (RFC 6675), and otherwise this much later.
RETRANSMIT_TIMEOUT_S = 0.2
# A write that lasts longer than `WHOLE_WRITE_S` is sent in pieces, so that the receiver sees progress and other
# connections get their turns. Splitting shorter writes would only slow the simulation.
WHOLE_WRITE_S = 0.1
_PIECE_S = 0.025
_FIGURE_RANGES = {"mbit": (0.1, 100_000), "delay_ms": (0.01, 500), "loss": (0, 0.1)}


@dataclass(frozen=True, slots=True, eq=False)
class Link:
    """The characteristics of one type of access link. `source` says where the figures come from."""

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


@lru_cache(64)
def parse_link(spec: str) -> Link:
    """Return the link for a name with optional figures, such as `wifi:mbit=50,delay_ms=3,loss=0.005`.

    The figures describe one direction between two devices, which is what an owner can measure. Each of the two access
    links gets its part of them. Raises `InvalidValue` if the name or a figure is invalid.
    """
    name, has_figures, text = spec.partition(":")
    link = get_link(name)
    if not has_figures:
        return link
    figures = dict(map(_parse_figure, text.split(",")))
    if "mbit" in figures:
        bytes_per_s = figures["mbit"] * MEGABIT * (2 if link.is_shared else 1)
        link = replace(link, up_bytes_per_s=bytes_per_s, down_bytes_per_s=bytes_per_s)
    if "delay_ms" in figures:
        scale = figures["delay_ms"] / 1000 / (2 * (link.delay_s + link.jitter_s))
        link = replace(link, delay_s=scale * link.delay_s, jitter_s=scale * link.jitter_s)
    if "loss" in figures:
        link = replace(link, loss=1 - math.sqrt(1 - figures["loss"]))
    return replace(link, name=spec, source=f"{text} as given; otherwise {link.source}")


def _parse_figure(text: str) -> tuple[str, float]:
    name, _, value = text.partition("=")
    if name not in _FIGURE_RANGES:
        raise InvalidValue(
            f"unknown link setting {name!r}; "
            f"choose from {', '.join(_FIGURE_RANGES)}{suggest_closest(name, _FIGURE_RANGES)}"
        )
    minimum, maximum = _FIGURE_RANGES[name]
    try:
        number = float(value)
    except ValueError:
        number = math.nan
    if not minimum <= number <= maximum or value != value.strip():
        raise InvalidValue(f"link.{name} = {value!r}: expected a number from {minimum:g} to {maximum:g}")
    return name, number


class Channel:
    """A FIFO queue with a fixed bandwidth."""

    __slots__ = ("bytes_per_s", "free_at")

    def __init__(self, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self.free_at = 0.0

    def transmit(self, now: float, size: int) -> float:
        """Queue `size` bytes at time `now` and return the time at which their transmission completes.

        A single packet skips the queue, because Linux's default fq_codel (RFC 8290) prioritizes sparse flows. Otherwise
        a ping would wait behind the payloads of every other connection.
        """
        duration_s = size / self.bytes_per_s
        self.free_at = (self.free_at if self.free_at > now else now) + duration_s
        return now + duration_s if size <= PACKET_BYTES else self.free_at


class AccessLink:
    """The upstream and downstream channels that connect a device to the network, or a site to the cloud."""

    __slots__ = ("down", "extra_delay_s", "link", "message_s", "up")

    def __init__(self, link: Link, channel: Channel | None = None) -> None:
        """Create the channels for `link`. On a shared medium, pass the `channel` that all devices use."""
        self.link = link
        self.up = channel or Channel(link.up_bytes_per_s)
        self.down = channel or Channel(link.down_bytes_per_s)
        self.extra_delay_s = 0.0
        """Additional delay of a slow device."""
        self.message_s = 0.0
        """The node's time per message. It lengthens no round of TCP, because the kernel sends the acknowledgments."""

    def transmit_packet(self, now: float, size: int, target: AccessLink, rng: random.Random) -> float | None:
        """Send one packet at time `now` and return its arrival time at `target`, or None if it is lost."""
        delay_s, jitters_s, loss = _combine_links(self.link, target.link)
        if loss and rng.random() < loss:
            return None
        up_at, down_at = self.up.transmit(now, size), target.down.transmit(now, size)
        at = (up_at if up_at > down_at else down_at) + delay_s + self.extra_delay_s + target.extra_delay_s
        at += self.message_s + target.message_s
        for jitter_s in jitters_s:
            at -= jitter_s * math.log(1.0 - rng.random())
        return at


class NetworkPath:
    """One direction of a TCP connection between two access links. Bytes arrive in order.

    The sender works in *rounds*: it sends one window, and then waits for the first acknowledgment. All rounds of a
    write are computed when it is made, so no packet needs an event.
    """

    __slots__ = (
        "_arrived_at", "_bytes_per_s", "_bytes_until_loss", "_delay_s", "_jitters_s", "_loss", "_rng", "_round_at",
        "_round_bytes", "_round_has_loss", "_round_trip_s", "_source", "_target", "_threshold_bytes", "_window_bytes",
        "sent_at",
    )  # fmt: skip

    def __init__(self, source: AccessLink, target: AccessLink, rng: random.Random) -> None:
        self._source = source
        self._target = target
        self._rng = rng
        self._delay_s, self._jitters_s, self._loss = _combine_links(source.link, target.link)
        # Packets are forwarded as they arrive, so the slower channel is the bottleneck. A shared channel such as Wi-Fi
        # is used twice: to the access point and from it.
        self._bytes_per_s = min(source.up.bytes_per_s, target.down.bytes_per_s)
        if source.up is target.down:
            self._bytes_per_s /= 2
        self._round_trip_s = source.link.round_trip_s + target.link.round_trip_s
        self._window_bytes: float = INITIAL_WINDOW_BYTES
        self._threshold_bytes = math.inf  # Slow start ends at this window.
        self._round_at = 0.0
        self._round_bytes = 0.0
        self._round_has_loss = False
        self._bytes_until_loss = self._draw_bytes_until_loss()
        self._arrived_at = 0.0
        self.sent_at = -math.inf
        """The time at which the last byte so far leaves the sender."""

    def next_piece_bytes(self, now: float, size: int, *, is_split: bool = False) -> int:
        """Return how many of `size` bytes to transmit at once. `is_split` says that they continue a long write."""
        if size <= _WINDOW_BYTES_MIN:
            return size
        source, target = self._source, self._target
        round_trip_s = self._round_trip_s + 2 * (source.extra_delay_s + target.extra_delay_s)
        self._catch_up(now, round_trip_s)
        bytes_per_s = self._window_bytes / self._round_s(round_trip_s)
        free_at = max(source.up.free_at, target.down.free_at)
        starts_at = max(now, self.sent_at, free_at)
        if not is_split and starts_at + size / bytes_per_s <= now + WHOLE_WRITE_S:
            return size
        if free_at > now + WHOLE_WRITE_S:  # Many connections are taking turns, so each turn must be short.
            return max(_WINDOW_BYTES_MIN, min(size, int(_PIECE_S * bytes_per_s / 8)))
        # A window leaves at the full rate of the link, however long the round trip is.
        burst_bytes = min(self._window_bytes, _PIECE_S * self._bytes_per_s)
        return min(size, int(max(_PIECE_S * bytes_per_s, burst_bytes, _WINDOW_BYTES_MIN)))

    def transmit(self, now: float, size: int) -> float:
        """Send `size` bytes at time `now` and return the arrival time of the last byte."""
        source, target = self._source, self._target
        extra_delay_s = source.extra_delay_s + target.extra_delay_s
        round_trip_s = self._round_trip_s + 2 * extra_delay_s
        self._catch_up(now, round_trip_s)
        # No later packet reveals the loss of a burst's last one. Its end is not known yet, so its first write pays.
        if self._loss and now > self.sent_at and self._rng.random() < self._loss:
            self._round_at = now + round_trip_s + RETRANSMIT_TIMEOUT_S + self._draw_backoff_s()
            self._round_has_loss = True
        repaired_at = self._send_rounds(size, round_trip_s)
        self.sent_at = max(
            self._round_at + self._round_bytes / self._bytes_per_s,
            source.up.transmit(now, size),
            target.down.transmit(now, size),
            self.sent_at,
        )
        at = max(self.sent_at, repaired_at) + self._delay_s + extra_delay_s + source.message_s + target.message_s
        for jitter_s in self._jitters_s:
            at -= jitter_s * math.log(1.0 - self._rng.random())
        if at > self._arrived_at:
            self._arrived_at = at
        return self._arrived_at

    def _catch_up(self, now: float, round_trip_s: float) -> None:
        """Start a round if the last one has been acknowledged. A pause halves the window per timeout (RFC 2861)."""
        if now < self._round_at + round_trip_s or now < self._round_at + self._round_bytes / self._bytes_per_s:
            return
        self._start_round(now)
        if self._window_bytes > INITIAL_WINDOW_BYTES:
            timeouts = (now - self.sent_at) // (round_trip_s + RETRANSMIT_TIMEOUT_S)
            if timeouts > 0:
                self._threshold_bytes = max(self._threshold_bytes, 0.75 * self._window_bytes)
                self._window_bytes = max(INITIAL_WINDOW_BYTES, self._window_bytes * 0.5**timeouts)

    def _send_rounds(self, size: float, round_trip_s: float) -> float:
        """Fill rounds with `size` bytes. Return when the last lost packet is retransmitted, or 0 if none is lost."""
        repaired_at = 0.0
        while True:
            count = min(size, self._window_bytes - self._round_bytes)
            size -= count
            self._round_bytes += count
            self._bytes_until_loss -= count
            if self._bytes_until_loss < 0:
                lost_after_s = (self._round_bytes + self._bytes_until_loss) / self._bytes_per_s
                self._round_at += self._draw_backoff_s()
                repaired_at = self._round_at + lost_after_s + round_trip_s
                self._round_has_loss = True
                self._bytes_until_loss = self._draw_bytes_until_loss()
            if size <= 0:
                return repaired_at
            self._start_round(self._round_at + self._round_s(round_trip_s))

    def _round_s(self, round_trip_s: float) -> float:
        """Return the duration of a full round. The receiver acknowledges every second packet."""
        return max(round_trip_s + _WINDOW_BYTES_MIN / self._bytes_per_s, self._window_bytes / self._bytes_per_s)

    def _start_round(self, at: float) -> None:
        """Adapt the window to the round that has ended. It grows only as far as the sender has used it."""
        if self._round_has_loss:
            self._window_bytes = max(_WINDOW_BYTES_MIN, _DECREASE * self._window_bytes)
            self._threshold_bytes = self._window_bytes
        elif 2 * self._round_bytes > self._window_bytes:
            doubled_bytes = min(2 * self._round_bytes, self._threshold_bytes)
            self._window_bytes = max(doubled_bytes, self._window_bytes + _INCREASE_BYTES)
        self._round_at = at
        self._round_bytes = 0.0
        self._round_has_loss = False

    def _draw_bytes_until_loss(self) -> float:
        if not self._loss:
            return math.inf
        return self._rng.expovariate(self._loss) * PACKET_BYTES

    def _draw_backoff_s(self) -> float:
        """Sample the time that passes because retransmissions are lost too. It is usually 0."""
        delay_s = 0.0
        timeout_s = RETRANSMIT_TIMEOUT_S
        while self._rng.random() < self._loss:
            delay_s += timeout_s
            timeout_s *= 2
        return delay_s
