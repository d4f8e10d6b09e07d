"""The SWIM failure detector (Das, Gupta, Motivala, DSN 2002). This module does no I/O.

A node probes one member per second regardless of cluster size, in randomized round-robin order (sections 3.1 and 4.3).
If no ack arrives within `PROBE_TIMEOUT_S`, it requests indirect probes from three relays (section 3.1) in case only the
direct path is broken. It also pings the member over TCP in case a firewall drops datagrams. If nothing succeeds within
the probe interval, the member becomes a suspect (`membership.py`).

Failed probes say little about other members if the prober itself is slow. Lifeguard's local health multiplier (Dadgar,
Phillips, Currey, DSN-W 2018, section IV.A) therefore lengthens the intervals and timeouts. It rises with missed nacks,
refuted accusations and local stalls, and falls with each successful probe. A relay sends a nack when its target does
not respond, which shows the requester that its own network works.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from ...protocol.datagrams import DatagramMessage, IndirectProbe, Probe, ProbeAck, ProbeNack, Suspected

if TYPE_CHECKING:
    from .membership import Member, Membership
    from .node_id import NodeId

Address = tuple[str, int]

PROBE_INTERVAL_S = 1.0
PROBE_TIMEOUT_S = 0.4  # A LAN takes a millisecond, but busy Wi-Fi or a small device can take hundreds.
NACK_TIMEOUT_S = 0.4  # How long a relay waits for an ack before it sends a nack.
INDIRECT_PROBES = 3
HEALTH_MAX = 8
# One dead member is probed at this interval so that the sides of a healed partition find each other.
RECONNECT_INTERVAL_S = 3.0
RECONNECT_TCP_EVERY = 10  # Every nth reconnect probe also uses TCP, in case datagrams are blocked.
# A timer that fires later than this indicates a local stall, such as a busy event loop or a suspended machine. Missing
# acks are then not held against other members.
STALL_S = 0.5
RELAYS_MAX = 64
PENDING_PROBES_MAX = 16


class SendDatagram(msgspec.Struct, frozen=True):
    """An action that sends `message` to `address` in a datagram."""

    address: Address
    message: DatagramMessage
    to: NodeId | None = None
    """The node at `address`, if known."""


class TcpPing(msgspec.Struct, frozen=True):
    """An action that pings `node` over TCP. Report the result with `handle_tcp_ack` or `handle_tcp_refusal`."""

    node: NodeId
    number: int


class PushPull(msgspec.Struct, frozen=True):
    """An action that exchanges the full state with `node`, whose state differs from this node's."""

    address: Address
    node: NodeId
    remote_digest: bytes
    """Empty to force the exchange, because `node` was unknown or considered dead."""


class RecordRoundTrip(msgspec.Struct, frozen=True):
    """An action that records the round-trip time of a direct probe."""

    node: NodeId
    round_trip_s: float


Action = SendDatagram | TcpPing | PushPull | RecordRoundTrip


class _PendingProbe(msgspec.Struct):
    """A probe that has not been acknowledged yet."""

    node: NodeId
    started_at: float
    direct_deadline: float
    deadline: float
    is_reconnect: bool = False
    expected_nacks: int = 0
    received_nacks: int = 0
    has_tcp_ping: bool = False


@dataclass(frozen=True, slots=True)
class _Relay:
    """The requester of an indirect probe that this node is performing."""

    address: Address
    number: int
    deadline: float


class Prober:
    """Sends, acknowledges and relays probes. Methods return actions for the caller to perform.

    In all methods, `digest` is this node's cluster state digest (`Gossip.digest`), and `number` is the sequence number
    of a probe.
    """

    def __init__(self, membership: Membership, now: float, rng: random.Random) -> None:
        self.health = 0
        """Lifeguard's local health multiplier: 0 is healthy, 8 is the worst."""
        self._membership = membership
        self._rng = rng
        self._sequence_number = rng.getrandbits(32)  # A random start keeps outsiders from forging acks.
        self._pending: dict[int, _PendingProbe] = {}
        self._disconnected_at: dict[NodeId, float] = {}  # The disconnects of the last probe interval.
        self._relays: dict[int, _Relay] = {}
        self._probe_order: list[NodeId] = []
        self._scheduled_ids: set[NodeId] = set()
        self._version = -1
        self._next_probe_at = now + rng.uniform(0.0, PROBE_INTERVAL_S)
        self._reconnect_at = now + rng.uniform(0.0, RECONNECT_INTERVAL_S)
        self._reconnect_count = 0
        self._refutations = 0

    # Timeouts

    def deadline(self) -> float:
        """Return the time at which `tick` must next be called."""
        earliest = self._probe_deadline()
        return self._reconnect_at if self._reconnect_at < earliest and self._membership.dead_ids else earliest

    def _probe_deadline(self) -> float:
        """Return the next deadline, ignoring the reconnect timer, which may be overdue when a member first dies."""
        earliest = min(self._next_probe_at, self._membership.deadline())
        for probe in self._pending.values():  # A plain loop is used for speed, since this runs after every ack.
            deadline = probe.deadline if probe.expected_nacks else probe.direct_deadline
            if deadline < earliest:
                earliest = deadline
        for relay in self._relays.values():
            earliest = min(earliest, relay.deadline)
        return earliest

    def tick(self, now: float, digest: bytes) -> tuple[list[Action], list[Member]]:
        """Process expired timers, and return the resulting actions and the members whose state changed."""
        if (late_s := now - self._probe_deadline()) > STALL_S:
            self._handle_stall(late_s)
        actions: list[Action] = []
        changed: list[Member] = []
        if self._relays:
            actions += self._expire_relays(now)
        if self._pending:
            self._handle_timeouts(now, actions, changed)
        self._count_refutations()
        if now >= self._next_probe_at:
            self._next_probe_at = now + PROBE_INTERVAL_S * (1 + self.health)
            if (member := self._next_target()) is not None:
                actions.append(self._start_probe(now, member, digest))
        if now >= self._reconnect_at:
            self._reconnect_at = now + RECONNECT_INTERVAL_S
            actions += self._reconnect(now, digest)
        changed += self._membership.tick(now)
        return actions, changed

    def _expire_relays(self, now: float) -> list[Action]:
        """Remove the relayed probes that timed out, and return a nack for each requester."""
        expired = [number for number, relay in self._relays.items() if now >= relay.deadline]
        relays = [self._relays.pop(number) for number in expired]
        return [SendDatagram(relay.address, ProbeNack(relay.number)) for relay in relays]

    def _handle_timeouts(self, now: float, actions: list[Action], changed: list[Member]) -> None:
        """Retry overdue probes indirectly and fail expired ones, appending to `actions` and `changed`."""
        for number, probe in list(self._pending.items()):
            if now >= probe.deadline:
                del self._pending[number]
                changed += self._fail_probe(now, probe)
            elif now >= probe.direct_deadline and not probe.expected_nacks and not probe.is_reconnect:
                actions += self._probe_indirectly(number, probe)

    def _handle_stall(self, stall_s: float) -> None:
        """Degrade local health and extend all probe and suspicion deadlines by the length of a local stall."""
        self._degrade_health(1)
        self._membership.extend_suspicions(stall_s)
        for probe in self._pending.values():
            probe.direct_deadline += stall_s
            probe.deadline += stall_s

    def probe_after_disconnect(self, now: float, node: NodeId, digest: bytes) -> list[Action]:
        """Return actions that probe `node` immediately by both datagram and TCP, after its connection was lost.

        The list is empty if `node` is outside the ring or already being probed, or too many probes are pending. It
        is also empty for a repeated disconnect within one probe interval, because a peer that closes every connection
        would otherwise be redialed after each round trip.
        """
        member = self._membership.get(node)
        is_pending = any(probe.node == node and not probe.is_reconnect for probe in self._pending.values())
        if member is None or not member.is_in_ring or is_pending or len(self._pending) >= PENDING_PROBES_MAX:
            return []
        self._disconnected_at = {each: at for each, at in self._disconnected_at.items() if now - at < PROBE_INTERVAL_S}
        if node in self._disconnected_at:
            return []
        self._disconnected_at[node] = now
        send = self._start_probe(now, member, digest)
        number = self._sequence_number
        self._pending[number].has_tcp_ping = True
        return [send, TcpPing(node, number)]

    def probe_now(self, now: float, node: NodeId, digest: bytes) -> list[SendDatagram]:
        """Return an action that probes `node` out of turn, to obtain the updates piggybacked on its ack.

        The list is empty if `node` is outside the ring or already being probed, or too many probes are pending.
        """
        member = self._membership.get(node)
        is_pending = any(probe.node == node for probe in self._pending.values())
        if member is None or not member.is_in_ring or is_pending or len(self._pending) >= PENDING_PROBES_MAX:
            return []
        return [self._start_probe(now, member, digest)]

    def probe_dead_members(self, now: float, digest: bytes) -> list[Action]:
        """Return probes for a random sample of dead members, in case it was this node that was offline."""
        dead = self._membership.dead_ids
        members = [self._membership.get(node) for node in self._rng.sample(dead, min(PENDING_PROBES_MAX, len(dead)))]
        return [action for member in filter(None, members) for action in self._probe_everywhere(now, member, digest)]

    def target_of(self, number: int) -> NodeId | None:
        """Return the target of the probe with sequence number `number`, or None if it is no longer pending."""
        probe = self._pending.get(number)
        return probe.node if probe is not None else None

    # Incoming messages

    def handle_message(
        self, now: float, address: Address, message: DatagramMessage, digest: bytes, used_bytes: int
    ) -> list[Action]:
        """Handle a probe, ack, indirect probe request or nack from `address`, and return the resulting actions.

        `digest` and `used_bytes` are this node's state digest and storage use, which it reports in its acks.
        """
        match message:
            case Probe():
                return self._handle_probe(now, address, message, digest, used_bytes)
            case ProbeAck():
                return self._handle_ack(now, message.number, digest, message)
            case IndirectProbe():
                return self._handle_indirect_request(now, address, message, digest)
            case ProbeNack():
                if (probe := self._pending.get(message.number)) is not None:
                    probe.received_nacks += 1
        return []

    def _handle_probe(self, now: float, address: Address, probe: Probe, digest: bytes, used_bytes: int) -> list[Action]:
        """Return an ack for `probe`, plus a push/pull if its sender is unknown, departed or has a different digest."""
        if probe.target != self._membership.me:  # The probe is for a previous owner of this address.
            return []
        actions: list[Action] = [SendDatagram(address, ProbeAck(probe.number, digest, used_bytes), probe.sender)]
        member = self._membership.get(probe.sender)
        if member is None:
            return [*actions, PushPull(address, probe.sender, b"")]
        # Use only the host, because NAT rewrites the source port.
        source = address[0], member.peer[1]
        member.announced.retry(source)
        has_moved = self._membership.add_alternate_address(member, source)
        if not member.is_in_ring:
            return [*actions, PushPull(member.peer, probe.sender, b"")]
        if probe.digest and probe.digest != digest:
            actions.append(PushPull(member.peer, probe.sender, probe.digest))
        if has_moved:  # If the old address does not respond, the TCP fallback tries both.
            actions += self.probe_now(now, member.id, digest)
        return actions

    def _handle_indirect_request(
        self, now: float, address: Address, request: IndirectProbe, digest: bytes
    ) -> list[Action]:
        """Return a probe on behalf of the requester at `address`, unless too many are already being relayed."""
        if len(self._relays) >= RELAYS_MAX or not request.peer_host or not request.peer_port:
            return []
        self._relays[self._next_sequence_number()] = _Relay(address, request.number, now + NACK_TIMEOUT_S)
        probe = Probe(self._sequence_number, request.target, self._membership.me, digest)
        return [SendDatagram((request.peer_host, request.peer_port), probe, request.target)]

    def _handle_ack(self, now: float, number: int, digest: bytes, ack: ProbeAck | None = None) -> list[Action]:
        """Complete the probe with sequence number `number` and improve local health, or forward a relayed ack.

        `ack` is None for TCP. The returned actions record the round trip of a direct ack, and request a push/pull if
        the target is outside the ring or its digest differs from the local `digest`.
        """
        if (relay := self._relays.pop(number, None)) is not None:
            return [SendDatagram(relay.address, ProbeAck(relay.number, b"", 0))]
        if (probe := self._pending.pop(number, None)) is None:
            return []
        member = self._membership.get(probe.node)
        self.health = max(0, self.health - 1)
        if member is None:
            return []
        if not member.is_in_ring:
            member.announced.retry()  # The address that has responded may have failed a moment ago.
            return [PushPull(member.peer, member.id, b"")]
        if ack is None or not ack.digest:  # The ack came over TCP or through a relay.
            return []
        member.used_bytes = ack.used_bytes
        actions: list[Action] = [RecordRoundTrip(member.id, now - probe.started_at)]
        if ack.digest != digest:
            actions.append(PushPull(member.peer, member.id, ack.digest))
        return actions

    def handle_tcp_ack(self, now: float, number: int, digest: bytes) -> list[Action]:
        """Complete the probe with sequence number `number` after its `TcpPing` succeeded, and improve local health.

        Returns a `PushPull` if the target was considered dead or gone, and otherwise no actions. The local state
        `digest` is not compared, and an expired probe is ignored.
        """
        return self._handle_ack(now, number, digest)

    def handle_tcp_refusal(self, now: float, number: int) -> list[Member]:
        """Handle a refused `TcpPing` for the probe with sequence number `number`, and return the changed members.

        If the probe was triggered by a lost connection, the target becomes a suspect immediately.
        """
        probe = self._pending.get(number)
        if probe is None or probe.expected_nacks or probe.is_reconnect:
            return []
        del self._pending[number]
        return self._suspect(now, probe.node)

    # Internals

    def _next_target(self) -> Member | None:
        """Return the next member in round-robin order, reshuffling after each round, or None if there are no peers."""
        if self._version != self._membership.version:
            self._version = self._membership.version
            self._schedule_new_members()
        for _ in range(2):
            while self._probe_order:
                member = self._membership.get(self._probe_order.pop())
                if member is not None and member.is_in_ring:
                    return member
            self._probe_order = list(self._membership.in_ring_ids)
            self._rng.shuffle(self._probe_order)
        return None

    def _schedule_new_members(self) -> None:
        """Insert new members at random positions in the probe order (SWIM, section 4.3), as they may fail mid-round."""
        ids = self._membership.in_ring_ids
        for node in ids:
            if node not in self._scheduled_ids:
                self._probe_order.insert(self._rng.randrange(len(self._probe_order) + 1), node)
        self._scheduled_ids = set(ids)

    def _start_probe(self, now: float, member: Member, digest: bytes, *, is_reconnect: bool = False) -> SendDatagram:
        """Register a pending probe of `member`, with timeouts scaled by local health, and return its datagram."""
        multiplier = 1 + self.health
        direct_s = PROBE_INTERVAL_S if is_reconnect else PROBE_TIMEOUT_S  # Dead members are not probed indirectly.
        probe = _PendingProbe(
            member.id, now, now + direct_s * multiplier, now + PROBE_INTERVAL_S * multiplier, is_reconnect
        )
        self._pending[self._next_sequence_number()] = probe
        return SendDatagram(
            member.peer, Probe(self._sequence_number, member.id, self._membership.me, digest), member.id
        )

    def _probe_indirectly(self, number: int, probe: _PendingProbe) -> list[Action]:
        """Return indirect probe requests to random relays and a TCP fallback ping for an overdue `probe`."""
        member = self._membership.get(probe.node)
        ids = self._membership.in_ring_ids
        sample = self._rng.sample(ids, min(INDIRECT_PROBES + 1, len(ids)))
        relays = [self._membership.get(node) for node in sample if node != probe.node][:INDIRECT_PROBES]
        actions: list[Action] = []
        if member is not None:
            request = IndirectProbe(number, member.id, *member.peer)
            actions += [SendDatagram(relay.peer, request, relay.id) for relay in relays if relay is not None]
        probe.expected_nacks = max(1, len(actions))
        probe.received_nacks += not actions  # Without relays, no nack should count as missed.
        if not probe.has_tcp_ping:
            actions.append(TcpPing(probe.node, number))
        return actions

    def _fail_probe(self, now: float, probe: _PendingProbe) -> list[Member]:
        """Suspect the target of an expired probe, degrade local health per missed nack, and return the changes."""
        if probe.is_reconnect:
            return []
        self._degrade_health(max(0, probe.expected_nacks - probe.received_nacks))
        return self._suspect(now, probe.node)

    def _suspect(self, now: float, node: NodeId) -> list[Member]:
        """Raise a suspicion against `node` if it is in the ring, and return the changed members."""
        member = self._membership.get(node)
        if member is None or not member.is_in_ring:
            return []
        return self._membership.handle_suspect(now, Suspected(node, member.incarnation, self._membership.me))

    def _reconnect(self, now: float, digest: bytes) -> list[Action]:
        """Return the actions that probe one random dead member, to detect a healed partition."""
        dead = self._membership.dead_ids
        member = self._membership.get(self._rng.choice(dead)) if dead else None
        if member is None:
            return []
        self._reconnect_count += 1
        actions = self._probe_everywhere(now, member, digest)
        if self._reconnect_count % RECONNECT_TCP_EVERY == 0:
            actions.append(TcpPing(member.id, self._sequence_number))
        return actions

    def _probe_everywhere(self, now: float, member: Member, digest: bytes) -> list[Action]:
        """Probe a dead member at all its addresses, because it may have left the LAN for a VPN."""
        probe = self._start_probe(now, member, digest, is_reconnect=True).message
        return [SendDatagram(address, probe, member.id) for address in member.addresses]

    def _count_refutations(self) -> None:
        """Degrade local health if this node has refuted an accusation since the last call."""
        if self._membership.refutations != self._refutations:
            self._refutations = self._membership.refutations
            self._degrade_health(1)

    def _degrade_health(self, amount: int) -> None:
        """Raise the local health multiplier by `amount`, up to `HEALTH_MAX`."""
        self.health = min(HEALTH_MAX, self.health + amount)

    def _next_sequence_number(self) -> int:
        """Advance the probe sequence number, wrapping at 32 bits, and return it."""
        self._sequence_number = (self._sequence_number + 1) % 2**32
        return self._sequence_number
