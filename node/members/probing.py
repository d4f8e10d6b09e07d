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

from ...protocol.datagrams import Here, NotHere, Probe, ProbeFor, Said, Suspected

if TYPE_CHECKING:
    from .membership import Member, Membership
    from .ring import NodeId

Address = tuple[str, int]

PERIOD_S = 1.0
DIRECT_S = 0.4  # A LAN takes a millisecond, but busy Wi-Fi or a small device can take hundreds.
RELAY_S = 0.4  # How long a relay waits for an ack before it sends a nack.
HELPERS = 3
HEALTH_MAX = 8
# One dead member is probed at this interval so that the sides of a healed partition find each other.
REVIVE_S = 3.0
REVIVE_TCP_EVERY = 10  # Every nth reconnect probe also uses TCP, in case datagrams are blocked.
# A timer that fires later than this indicates a local stall, such as a busy event loop or a suspended machine. Missing
# acks are then not held against other members.
STALL_S = 0.5
RELAYS_MAX = 64
HURRIED_MAX = 16


class Send(msgspec.Struct, frozen=True):
    """An action that sends `message` to `address` in a datagram."""

    address: Address
    said: Said
    to: NodeId | None = None
    """The node at `address`, if known."""


class Call(msgspec.Struct, frozen=True):
    """An action that pings `node` over TCP. Report the result with `handle_tcp_ack` or `handle_tcp_refusal`."""

    node: NodeId
    number: int


class Compare(msgspec.Struct, frozen=True):
    """An action that exchanges the full state with `node`, whose state differs from this node's."""

    address: Address
    node: NodeId
    their_digest: bytes
    """Empty to force the exchange, because `node` was unknown or considered dead."""


class Timed(msgspec.Struct, frozen=True):
    """An action that records the round-trip time of a direct probe."""

    node: NodeId
    round_trip_s: float


Action = Send | Call | Compare | Timed


class _Probing(msgspec.Struct):
    """A probe that has not been acknowledged yet."""

    node: NodeId
    began_at: float
    direct_ends_at: float
    ends_at: float
    is_revival: bool = False
    helpers: int = 0
    heard_helpers: int = 0
    has_called: bool = False


@dataclass(frozen=True, slots=True)
class _Relay:
    """The requester of an indirect probe that this node is performing."""

    address: Address
    number: int
    ends_at: float


class Prober:
    """Sends, acknowledges and relays probes. Methods return actions for the caller to perform."""

    def __init__(self, membership: Membership, now: float, rng: random.Random) -> None:
        self.health = 0
        """Lifeguard's local health multiplier: 0 is healthy, 8 is the worst."""
        self._membership = membership
        self._rng = rng
        self._number = rng.getrandbits(32)  # A random start keeps outsiders from forging acks.
        self._probing: dict[int, _Probing] = {}
        self._relays: dict[int, _Relay] = {}
        self._turns: list[NodeId] = []
        self._had_turns: set[NodeId] = set()
        self._version = -1
        self._next_at = now + rng.uniform(0.0, PERIOD_S)
        self._revive_at = now + rng.uniform(0.0, REVIVE_S)
        self._revivals = 0
        self._refutations = 0

    # Timeouts

    def deadline(self) -> float:
        """Return the time at which `tick` must next be called."""
        earliest = self._expected_at()
        return self._revive_at if self._revive_at < earliest and self._membership.gone_ids else earliest

    def _expected_at(self) -> float:
        """Return the next deadline, ignoring the reconnect timer, which may be overdue when a member first dies."""
        earliest = min(self._next_at, self._membership.deadline())
        for probe in self._probing.values():  # A plain loop is used for speed, since this runs after every ack.
            deadline = probe.ends_at if probe.helpers else probe.direct_ends_at
            if deadline < earliest:
                earliest = deadline
        for relay in self._relays.values():
            earliest = min(earliest, relay.ends_at)
        return earliest

    def tick(self, now: float, digest: bytes) -> tuple[list[Action], list[Member]]:
        """Process expired timers, and return the resulting actions and the members whose state changed."""
        if (late_s := now - self._expected_at()) > STALL_S:
            self._stalled(late_s)
        actions: list[Action] = []
        changed: list[Member] = []
        if self._relays:
            actions += self._tell_askers(now)
        if self._probing:
            self._look_at_silence(now, actions, changed)
        self._notice_refutations()
        if now >= self._next_at:
            self._next_at = now + PERIOD_S * (1 + self.health)
            if (member := self._next()) is not None:
                actions.append(self._probe(now, member, digest))
        if now >= self._revive_at:
            self._revive_at = now + REVIVE_S
            actions += self._revive(now, digest)
        changed += self._membership.tick(now)
        return actions, changed

    def _tell_askers(self, now: float) -> list[Action]:
        """Remove the relayed probes that timed out, and return a nack for each requester."""
        expired = [number for number, relay in self._relays.items() if now >= relay.ends_at]
        relays = [self._relays.pop(number) for number in expired]
        return [Send(relay.address, NotHere(relay.number)) for relay in relays]

    def _look_at_silence(self, now: float, actions: list[Action], changed: list[Member]) -> None:
        """Retry overdue probes indirectly and fail expired ones, appending to `actions` and `changed`."""
        for number, probe in list(self._probing.items()):
            if now >= probe.ends_at:
                del self._probing[number]
                changed += self._failed(now, probe)
            elif now >= probe.direct_ends_at and not probe.helpers and not probe.is_revival:
                actions += self._seek_help(number, probe)

    def _stalled(self, late_s: float) -> None:
        """Degrade local health and extend all probe and suspicion deadlines by the length of a local stall."""
        self._worse(1)
        self._membership.stalled(late_s)
        for probe in self._probing.values():
            probe.direct_ends_at += late_s
            probe.ends_at += late_s

    def hurry(self, now: float, node: NodeId, digest: bytes) -> list[Action]:
        """Return actions that probe `node` immediately by both datagram and TCP, after its connection was lost."""
        member = self._membership.get(node)
        is_pending = any(probe.node == node and not probe.is_revival for probe in self._probing.values())
        if member is None or not member.is_in_ring or is_pending or len(self._probing) >= HURRIED_MAX:
            return []
        send = self._probe(now, member, digest)
        number = self._number
        self._probing[number].has_called = True
        return [send, Call(node, number)]

    def ask(self, now: float, node: NodeId, digest: bytes) -> list[Action]:
        """Return an action that probes `node` out of turn, to obtain the updates piggybacked on its ack."""
        member = self._membership.get(node)
        is_pending = any(probe.node == node for probe in self._probing.values())
        if member is None or not member.is_in_ring or is_pending or len(self._probing) >= HURRIED_MAX:
            return []
        return [self._probe(now, member, digest)]

    def seek(self, now: float, digest: bytes) -> list[Action]:
        """Return probes for a random sample of dead members, in case it was this node that was offline."""
        dead = self._membership.gone_ids
        members = [self._membership.get(node) for node in self._rng.sample(dead, min(HURRIED_MAX, len(dead)))]
        return [self._probe(now, member, digest, is_revival=True) for member in members if member is not None]

    def asked(self, number: int) -> NodeId | None:
        """Return the target of the probe with sequence number `number`, or None if it is no longer pending."""
        probe = self._probing.get(number)
        return probe.node if probe is not None else None

    # Incoming messages

    def received(self, now: float, address: Address, said: Said, digest: bytes, used_bytes: int) -> list[Action]:
        """Handle a probe, ack, indirect probe request or nack from `address`, and return the resulting actions."""
        match said:
            case Probe():
                return self._asked(now, address, said, digest, used_bytes)
            case Here():
                return self._heard(now, said.number, digest, said)
            case ProbeFor():
                return self._asked_for(now, address, said, digest)
            case NotHere():
                if (probe := self._probing.get(said.number)) is not None:
                    probe.heard_helpers += 1
        return []

    def _asked(self, now: float, address: Address, said: Probe, digest: bytes, used_bytes: int) -> list[Action]:
        """Return an ack for `probe`, plus a push/pull if its sender is unknown, departed or has a different digest."""
        if said.target != self._membership.me:  # The probe is for a previous owner of this address.
            return []
        actions: list[Action] = [Send(address, Here(said.number, digest, used_bytes), said.sender)]
        member = self._membership.get(said.sender)
        if member is None:
            return [*actions, Compare(address, said.sender, b"")]
        # Use only the host, because NAT rewrites the source port.
        has_moved = address[0] != member.peer[0] and self._membership.may_be_at(member, (address[0], member.peer[1]))
        if not member.is_in_ring:
            return [*actions, Compare(member.peer, said.sender, b"")]
        if said.digest and said.digest != digest:
            actions.append(Compare(member.peer, said.sender, said.digest))
        if has_moved:  # If the old address does not respond, the TCP fallback tries both.
            actions += self.ask(now, member.id, digest)
        return actions

    def _asked_for(self, now: float, address: Address, said: ProbeFor, digest: bytes) -> list[Action]:
        """Return a probe on behalf of the requester at `address`, unless too many are already being relayed."""
        if len(self._relays) >= RELAYS_MAX or not said.peer_host or not said.peer_port:
            return []
        self._relays[self._take_number()] = _Relay(address, said.number, now + RELAY_S)
        probe = Probe(self._number, said.target, self._membership.me, digest)
        return [Send((said.peer_host, said.peer_port), probe, said.target)]

    def _heard(self, now: float, number: int, digest: bytes, said: Here | None = None) -> list[Action]:
        """Complete or relay the acknowledged probe `number`, and return the resulting actions.

        `ack` is None for TCP.
        """
        if (relay := self._relays.pop(number, None)) is not None:
            return [Send(relay.address, Here(relay.number, b"", 0))]
        if (probe := self._probing.pop(number, None)) is None:
            return []
        member = self._membership.get(probe.node)
        self.health = max(0, self.health - 1)
        if member is None:
            return []
        if not member.is_in_ring:
            return [Compare(member.peer, member.id, b"")]
        if said is None or not said.digest:  # The ack came over TCP or through a relay.
            return []
        member.used_bytes = said.used_bytes
        actions: list[Action] = [Timed(member.id, now - probe.began_at)]
        if said.digest != digest:
            actions.append(Compare(member.peer, member.id, said.digest))
        return actions

    def answered(self, now: float, number: int, digest: bytes) -> list[Action]:
        """Complete the probe `number` after a successful `TcpPing`, and return the resulting actions."""
        return self._heard(now, number, digest)

    def refused(self, now: float, number: int) -> list[Member]:
        """Handle a refused `TcpPing` and return the changed members.

        If the probe was triggered by a lost connection, the target becomes a suspect immediately.
        """
        probe = self._probing.get(number)
        if probe is None or probe.helpers or probe.is_revival:
            return []
        del self._probing[number]
        return self._suspect(now, probe.node)

    # Internals

    def _next(self) -> Member | None:
        """Return the next member in round-robin order, reshuffling after each round, or None if there are no peers."""
        if self._version != self._membership.version:
            self._version = self._membership.version
            self._give_turns()
        for _ in range(2):
            while self._turns:
                member = self._membership.get(self._turns.pop())
                if member is not None and member.is_in_ring:
                    return member
            self._turns = list(self._membership.in_ring_ids)
            self._rng.shuffle(self._turns)
        return None

    def _give_turns(self) -> None:
        """Insert new members at random positions in the probe order (SWIM, section 4.3), as they may fail mid-round."""
        ids = self._membership.in_ring_ids
        for node in ids:
            if node not in self._had_turns:
                self._turns.insert(self._rng.randrange(len(self._turns) + 1), node)
        self._had_turns = set(ids)

    def _probe(self, now: float, member: Member, digest: bytes, *, is_revival: bool = False) -> Send:
        """Register a pending probe of `member`, with timeouts scaled by local health, and return its datagram."""
        multiplier = 1 + self.health
        direct_s = PERIOD_S if is_revival else DIRECT_S  # Dead members are not probed indirectly.
        probe = _Probing(member.id, now, now + direct_s * multiplier, now + PERIOD_S * multiplier, is_revival)
        self._probing[self._take_number()] = probe
        return Send(member.peer, Probe(self._number, member.id, self._membership.me, digest), member.id)

    def _seek_help(self, number: int, probing: _Probing) -> list[Action]:
        """Return indirect probe requests to random relays and a TCP fallback ping for an overdue `probe`."""
        member = self._membership.get(probing.node)
        ids = self._membership.in_ring_ids
        sample = self._rng.sample(ids, min(HELPERS + 1, len(ids)))
        relays = [self._membership.get(node) for node in sample if node != probing.node][:HELPERS]
        actions: list[Action] = []
        if member is not None:
            request = ProbeFor(number, member.id, *member.peer)
            actions += [Send(relay.peer, request, relay.id) for relay in relays if relay is not None]
        probing.helpers = max(1, len(actions))
        probing.heard_helpers += not actions  # Without relays, no nack should count as missed.
        if not probing.has_called:
            actions.append(Call(probing.node, number))
        return actions

    def _failed(self, now: float, probing: _Probing) -> list[Member]:
        """Suspect the target of an expired probe, degrade local health per missed nack, and return the changes."""
        if probing.is_revival:
            return []
        self._worse(max(0, probing.helpers - probing.heard_helpers))
        return self._suspect(now, probing.node)

    def _suspect(self, now: float, node: NodeId) -> list[Member]:
        """Raise a suspicion against `node` if it is in the ring, and return the changed members."""
        member = self._membership.get(node)
        if member is None or not member.is_in_ring:
            return []
        return self._membership.heard_suspected(now, Suspected(node, member.incarnation, self._membership.me))

    def _revive(self, now: float, digest: bytes) -> list[Action]:
        """Return the actions that probe one random dead member, to detect a healed partition."""
        dead = self._membership.gone_ids
        member = self._membership.get(self._rng.choice(dead)) if dead else None
        if member is None:
            return []
        self._revivals += 1
        send = self._probe(now, member, digest, is_revival=True)
        if self._revivals % REVIVE_TCP_EVERY == 0:
            return [send, Call(member.id, self._number)]
        return [send]

    def _notice_refutations(self) -> None:
        """Degrade local health if this node has refuted an accusation since the last call."""
        if self._membership.refutations != self._refutations:
            self._refutations = self._membership.refutations
            self._worse(1)

    def _worse(self, by: int) -> None:
        """Raise the local health multiplier by `amount`, up to `HEALTH_MAX`."""
        self.health = min(HEALTH_MAX, self.health + by)

    def _take_number(self) -> int:
        self._number = (self._number + 1) % 2**32
        return self._number
