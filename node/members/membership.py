"""The SWIM membership table (Das, Gupta, Motivala, DSN 2002). This module does no I/O.

mDNS is used only for first contact, because it is unauthenticated and takes minutes to notice a dead node. Members
probe each other instead (`prober.py`) and gossip the results, which this table merges.

**Ordering.** Every update carries the member's *incarnation*, a number that only the member itself increments. The
update with the greater (incarnation, rank) wins, where alive < suspect < dead < left. This single comparison implements
the precedence rules of SWIM section 4.2, so updates may arrive in any order. A member that learns that it is suspected
or dead refutes this by announcing a higher incarnation. As in memberlist, and unlike in SWIM, a dead member can rejoin
this way, for example after a partition.

**Suspicion** (section 4.2) gives a member time to refute. The timeout follows Lifeguard (Dadgar, Phillips, Currey,
"Lifeguard: Local Health Awareness for More Accurate Failure Detection", DSN-W 2018, section IV.B). It starts long,
because a single accuser may itself be faulty, and shrinks with each independent confirmation. Suspects stay in the hash
ring so that a brief stall moves no keys, but they are queried last.

**Addresses** are not subject to this ordering, because they depend on the observer: a device may be on two networks or
behind a gateway. This node uses the address of its last successful outbound handshake with the member. The advertised
address is used only if there has been no handshake or the advertisement has changed, which means that the member has
moved. If the member does not respond, its alternate addresses are tried (`link_pool.py`).
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

import xxhash
from msgspec.structs import replace

from ...common.discovery.interfaces import is_only_here
from ...protocol import datagrams, messages
from ...protocol.datagrams import Alive, Gone, Suspected
from .introduction import Whereabouts

if TYPE_CHECKING:
    from ...protocol.messages import Hello
    from .ring import NodeId
    from .rumors import Rumors

# A member survives a 5 s stall: the first missed probe fails after 1 s, which leaves another 4.5 s to refute.
SUSPICION_MIN_S = 4.5
SUSPICION_MAX_S = 9.0
CONFIRMATIONS_MAX = 3  # Lifeguard's K, the number of confirmations at which the timeout reaches its minimum.
GONE_REMEMBERED_S = 3600.0
ELSEWHERE_MAX = 3
# Each member takes 0.7 KB on every node, and a push/pull of a full table takes three requests. Larger clusters are
# limited by the probe round, because a directory change takes one second per member to spread.
MEMBERS_MAX = 1024


class State(StrEnum):
    """A member's liveness as seen by this node."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


_STATES = tuple(State)  # In order of rank.
_RANK = {state: rank for rank, state in enumerate(_STATES)}
_IN_RING = (State.ALIVE, State.SUSPECT)


@dataclass(slots=True)
class Member:
    """This node's record of another member."""

    id: NodeId
    boot: str
    name: str
    peer: tuple[str, int]
    http: tuple[str, int]
    capacity_bytes: int
    used_bytes: int
    state: State
    since: float  # When `state` last changed.
    incarnation: int = 0
    announced: tuple[str, int] | None = None
    """The peer address that the member advertised, if any."""
    elsewhere: list[tuple[str, int]] = field(default_factory=list)
    """Previous and candidate addresses, most recent first."""
    logged: str = ""
    """The last status logged for the member, used to suppress duplicates."""

    @property
    def is_in_ring(self) -> bool:
        """Whether the member is alive or suspect, and therefore owns keys."""
        return self.state in _IN_RING


@dataclass(slots=True)
class _Suspicion:
    """The start time of a suspicion and its accusers: the original one, followed by those that confirmed it."""

    began_at: float
    by: list[NodeId] = field(default_factory=list)


class Membership:
    """The table of other members. The `handle_*` methods and `tick` return the members that changed."""

    def __init__(self, me: NodeId, boot: str, rumors: Rumors, *, tells_loopback: bool = False) -> None:
        """Create an empty table.

        Set `gossip_loopback` to share loopback addresses if all members are on this device.
        """
        self.me = me
        self.boot = boot
        self.incarnation = 0
        self.refutations = 0
        """The number of accusations that this node has refuted. Either the accuser or this node was slow."""
        self.version = 0
        """Incremented whenever the members in the ring, their addresses or their boots change."""
        self.in_ring_ids: list[NodeId] = []
        """The other members in the ring, unordered."""
        self.size = 1
        """The number of members in the ring, including this node."""
        self.gone_ids: list[NodeId] = []
        """The dead members, excluding those that left gracefully."""
        self.forgotten = 0
        """The number of members that have been removed from the table."""
        self._rumors = rumors
        self._tells_loopback = tells_loopback
        self._self: Alive | None = None
        self._is_leaving = False
        self._members: dict[NodeId, Member] = {}
        self._suspicions: dict[NodeId, _Suspicion] = {}
        self._went: deque[tuple[float, NodeId]] = deque()
        self.sum = _hash(me, boot)
        """A 64-bit checksum of the node and boot IDs of all members in the ring."""

    # Queries

    def all(self) -> list[Member]:
        """Return all other members sorted by ID, including those that died or left within the last hour."""
        return [self._members[node] for node in sorted(self._members)]

    def get(self, node: NodeId) -> Member | None:
        """Return the member with the ID `node`, or None if it is unknown."""
        return self._members.get(node)

    def in_ring(self) -> list[Member]:
        """Return the other members that are alive or suspect, sorted by ID."""
        return [self._members[node] for node in sorted(self.in_ring_ids)]

    def is_alive(self, node: NodeId) -> bool:
        """Return whether `node` is a live member that is not under suspicion."""
        member = self._members.get(node)
        return member is not None and member.state is State.ALIVE

    def digest(self) -> bytes:
        """Return the membership checksum as 8 bytes."""
        return self.sum.to_bytes(8, "little")

    # The local node

    def introduce(self, me: Hello) -> None:
        """Queue the `Alive` rumor that announces this node, built from its `Hello`."""
        self._self = Alive(
            self.me, self.incarnation, self.boot, me.name, me.peer_host, me.peer_port, me.http_host, me.http_port,
            me.capacity_bytes,
        )  # fmt: skip
        self._rumors.add(self.me, datagrams.encode_rumor(self._self))

    def is_at(self, at: Whereabouts, *, has_moved: bool) -> None:
        """Set this node's advertised addresses. If `has_moved`, gossip them under a new incarnation."""
        if self._self is None:
            return
        (peer_host, peer_port), (http_host, http_port) = at.peer, at.http
        self._self = replace(
            self._self, peer_host=peer_host, peer_port=peer_port, http_host=http_host, http_port=http_port
        )
        if has_moved and not self._is_leaving:
            self._outdo(self.incarnation)

    def described(self) -> list[messages.Member]:
        """Return this node and every member with a shareable address, in wire format."""
        me = self._self
        members = []
        if me is not None:
            members.append(
                messages.Member(
                    me.id, me.boot, me.name, me.peer_host, me.peer_port, me.http_host, me.http_port,
                    me.capacity_bytes, self.incarnation, _RANK[State.LEFT if self._is_leaving else State.ALIVE],
                )
            )  # fmt: skip
        members += [
            messages.Member(
                m.id, m.boot, m.name, *shared.peer, *shared.http, m.capacity_bytes, m.incarnation, _RANK[m.state]
            )
            for m in self.all()
            if (shared := self._shared_address(m)) is not None
        ]  # fmt: skip
        return members

    def leave(self) -> bytes:
        """Mark this node as leaving, stop refuting accusations and return the encoded rumor to send to all members."""
        self._is_leaving = True
        rumor = datagrams.encode_rumor(Gone(self.me, self.incarnation, True))
        self._rumors.add(self.me, rumor)
        return rumor

    def _refute(self, incarnation: int) -> None:
        """Refute an accusation against this node at `incarnation`, unless it is outdated or this node is leaving."""
        if self._is_leaving or self._self is None or incarnation < self.incarnation:
            return
        self.refutations += 1
        self._outdo(incarnation)

    def _outdo(self, incarnation: int) -> None:
        """Raise this node's incarnation above `incarnation` and queue an `Alive` rumor."""
        assert self._self is not None
        self.incarnation = min(incarnation + 1, messages.INCARNATION_MAX)
        self._self = replace(self._self, incarnation=self.incarnation)
        self._rumors.add(self.me, datagrams.encode_rumor(self._self))

    # Updates

    def met(self, now: float, hello: Hello, peer: tuple[str, int], http: tuple[str, int]) -> list[Member]:
        """Record a successful outbound handshake, which verifies the address `peer`, and return the changed members."""
        known = self._members.get(hello.id)
        # A restarted node does not know the incarnation of its previous boot yet.
        incarnation = known.incarnation if known is not None and known.boot <= hello.boot else 0
        rumor = Alive(hello.id, incarnation, hello.boot, hello.name, *peer, *http, hello.capacity_bytes)
        changed = self._alive(now, rumor, is_proof=True)
        member = self._members.get(hello.id)
        if member is None:
            return changed
        if not member.is_in_ring and member.boot < hello.boot:  # The member will refute its death itself.
            member.boot = sys.intern(hello.boot)
        if host := hello.peer_host or hello.own_host:
            member.announced = (host, hello.peer_port)
        if member.peer == peer:
            return changed
        self._is_at(member, peer, http)
        return changed or [member]

    def heard_alive(self, now: float, said: Alive) -> list[Member]:
        """Apply a rumor that a member is alive, and return the changed members."""
        return self._alive(now, said, is_proof=False)

    def _alive(self, now: float, said: Alive, *, is_proof: bool) -> list[Member]:
        """Apply and forward an `Alive` rumor if it supersedes the known state, and return the changed members.

        `is_verified` means that the address in the rumor comes from this node's own handshake.
        """
        if said.id == self.me:
            if said.boot != self.boot:
                self._refute(said.incarnation)
            else:  # Peers carried this incarnation over from an earlier boot.
                self.incarnation = max(self.incarnation, said.incarnation)
            return []
        known = self._members.get(said.id)
        address = (said.peer_host, said.peer_port) if said.peer_host and said.peer_port else None
        if known is None:
            if address is None:  # A member without an address would be unreachable.
                return []
            if len(self._members) >= MEMBERS_MAX and not self._make_room():
                return []
            # Every datagram decodes the ID into a new string, and many tables store it. Interning shares one copy.
            node = sys.intern(said.id)
            known = Member(
                node, said.boot, said.name, address, (said.http_host, said.http_port), said.capacity_bytes, 0,
                State.LEFT, now, -1, announced=None if is_proof else address,
            )  # fmt: skip
            self._members[node] = known
        elif (said.incarnation, 0, said.boot) <= (known.incarnation, _RANK[known.state], known.boot):
            return []
        self._suspicions.pop(said.id, None)
        self._take_out(known)
        is_new_boot = known.boot != said.boot
        if is_new_boot:
            known.used_bytes, known.announced = 0, None
        known.boot, known.name = sys.intern(said.boot), sys.intern(said.name)
        known.capacity_bytes = said.capacity_bytes
        known.incarnation = said.incarnation
        if address is not None and not is_proof:
            before, known.announced = known.announced, address
            if is_new_boot or (before is not None and before != address):
                self._is_at(known, address, (said.http_host, said.http_port))
            elif address != known.peer:
                self.may_be_at(known, address)
        elif address is not None:
            self._is_at(known, address, (said.http_host, said.http_port))
        self._turn(now, known, State.ALIVE)
        self._put_in(known)
        if address is None or self._tells_loopback or not is_only_here(address[0]):
            # Forward the rumor unchanged. The address that this node uses may be stale or unreachable for others.
            self._rumors.add(known.id, datagrams.encode_rumor(said))
        return [known]

    def _is_at(self, member: Member, peer: tuple[str, int], http: tuple[str, int]) -> None:
        """Set the addresses of `member`, keeping its previous peer address as an alternate."""
        before = member.peer
        member.peer, member.http = (sys.intern(peer[0]), peer[1]), (sys.intern(http[0]), http[1])
        if peer != before:
            self.version += 1
            member.elsewhere = [address for address in member.elsewhere if address != peer]
            self.may_be_at(member, before)

    def may_be_at(self, member: Member, peer: tuple[str, int]) -> bool:
        """Record `peer` as an address to try if `member` does not respond, and return whether it is new."""
        if peer == member.peer or peer in member.elsewhere:
            return False
        member.elsewhere = [peer, *member.elsewhere][:ELSEWHERE_MAX]
        return True

    def heard_suspected(self, now: float, said: Suspected) -> list[Member]:
        """Start, confirm or refute a suspicion raised by a peer or the local prober, and return the changed members."""
        if said.id == self.me:
            self._refute(said.incarnation)
            return []
        member = self._members.get(said.id)
        if member is None or (said.incarnation, 1) < (member.incarnation, _RANK[member.state]):
            return []
        if (said.incarnation, member.state) == (member.incarnation, State.SUSPECT):
            suspicion = self._suspicions[said.id]
            # Forward only independent confirmations, and only as many as can shorten the timeout.
            if said.by not in suspicion.by and len(suspicion.by) <= CONFIRMATIONS_MAX:
                suspicion.by.append(said.by)
                self._rumors.add(f"{said.id} {said.by}", datagrams.encode_rumor(said))
            return []
        member.incarnation = said.incarnation
        self._suspicions[said.id] = _Suspicion(now, [said.by])
        self._take_out(member)  # Remove and re-add the member, which may have been dead and outside the ring.
        self._turn(now, member, State.SUSPECT)
        self._put_in(member)
        self._rumors.add(said.id, datagrams.encode_rumor(said))
        return [member]

    def heard_gone(self, now: float, said: Gone) -> list[Member]:
        """Apply a rumor that a member has died or left, and return the changed members."""
        if said.id == self.me:
            self._refute(said.incarnation)
            return []
        member = self._members.get(said.id)
        state = State.LEFT if said.has_left else State.DEAD
        if member is None or (said.incarnation, _RANK[state]) <= (member.incarnation, _RANK[member.state]):
            return []
        member.incarnation = said.incarnation
        self._end(now, member, state)
        return [member]

    def left(self, now: float, node: NodeId, boot: str) -> list[Member]:
        """Apply a leave message from `node` and return the changed members. A message from another boot is ignored."""
        member = self._members.get(node)
        if member is None or member.boot != boot:
            return []
        return self.heard_gone(now, Gone(node, member.incarnation, True))

    def heard_all(self, now: float, claims: Sequence[messages.Member]) -> list[Member]:
        """Merge a peer's member list from a push/pull, and return the changed members.

        A member that the peer considers dead only becomes a suspect. Each side of a partition considers the other side
        dead, and those members must not be lost when the partition heals.
        """
        changed: list[Member] = []
        for remote in claims:
            state, known = _STATES[remote.state], self._members.get(remote.id)
            reported = state, remote.boot, remote.incarnation
            if state is State.ALIVE and known and (known.state, known.boot, known.incarnation) == reported:
                continue  # In the common case, nothing has changed.
            if state in _IN_RING:
                changed += self.heard_alive(
                    now,
                    Alive(
                        remote.id, remote.incarnation, remote.boot, remote.name, remote.peer_host, remote.peer_port,
                        remote.http_host, remote.http_port, remote.capacity_bytes,
                    ),
                )  # fmt: skip
            if state is State.LEFT:
                changed += self.heard_gone(now, Gone(remote.id, remote.incarnation, True))
            elif state is not State.ALIVE:
                changed += self.heard_suspected(now, Suspected(remote.id, remote.incarnation, self.me))
        return changed

    def doubts(self, node: NodeId) -> bytes | None:
        """Return the encoded rumor that `node` is suspect, dead or has left, or None if it is alive or unknown.

        Sending this rumor to `node` first lets it refute early. This is Lifeguard's buddy system (section IV.C),
        extended to dead members.
        """
        member = self._members.get(node)
        if member is None or member.state is State.ALIVE:
            return None
        if member.state is State.SUSPECT:
            return datagrams.encode_rumor(Suspected(node, member.incarnation, self._suspicions[node].by[0]))
        return datagrams.encode_rumor(Gone(node, member.incarnation, member.state is State.LEFT))

    # Timeouts

    def deadline(self) -> float:
        """Return the time at which `tick` must next be called."""
        if self._suspicions:
            return min(self._ends_at(suspicion) for suspicion in self._suspicions.values())
        return self._went[0][0] + GONE_REMEMBERED_S if self._went else math.inf

    def tick(self, now: float) -> list[Member]:
        """Declare timed-out suspects dead and return them. Also reap members that died or left an hour ago."""
        changed: list[Member] = []
        expired = (
            [node for node, entry in self._suspicions.items() if now >= self._ends_at(entry)]
            if self._suspicions
            else ()
        )
        for node in expired:
            member = self._members[node]
            self._end(now, member, State.DEAD)
            changed.append(member)
        # This must be the same floating-point sum as in `deadline`.
        while self._went and now >= self._went[0][0] + GONE_REMEMBERED_S:
            departed_at, node = self._went.popleft()
            departed = self._members.get(node)
            if departed is not None and not departed.is_in_ring and departed.since == departed_at:
                self._forget(departed)
        return changed

    def stalled(self, late_s: float) -> None:
        """Extend all suspicion timeouts by `stall_s`, during which this node could not receive refutations."""
        for suspicion in self._suspicions.values():
            suspicion.began_at += late_s

    def _ends_at(self, suspicion: _Suspicion) -> float:
        """Return when `suspicion` times out.

        The timeout shrinks logarithmically with confirmations (Lifeguard, IV.B).
        """
        expected = min(CONFIRMATIONS_MAX, self.size - 2)  # Only the remaining members can confirm.
        if expected < 1:
            return suspicion.began_at + SUSPICION_MIN_S
        fraction = math.log(len(suspicion.by)) / math.log(expected + 1)
        return suspicion.began_at + max(
            SUSPICION_MIN_S, SUSPICION_MAX_S - (SUSPICION_MAX_S - SUSPICION_MIN_S) * fraction
        )

    # Table maintenance

    def check(self) -> None:
        """Assert the internal invariants."""
        in_ring = [m for m in self._members.values() if m.is_in_ring]
        assert sorted(self.in_ring_ids) == sorted(m.id for m in in_ring)
        assert self.size == len(in_ring) + 1
        assert sorted(self.gone_ids) == sorted(m.id for m in self._members.values() if m.state is State.DEAD)
        assert set(self._suspicions) == {m.id for m in in_ring if m.state is State.SUSPECT}
        assert len(self._members) <= MEMBERS_MAX
        expected = _hash(self.me, self.boot)
        for member in in_ring:
            expected ^= _hash(member.id, member.boot)
        assert self.sum == expected

    def _end(self, now: float, member: Member, state: State) -> None:
        """Mark `member` as dead or left, remove it from the ring and gossip the change."""
        self._suspicions.pop(member.id, None)
        self._take_out(member)
        self._turn(now, member, state)
        if state is State.DEAD:
            self.gone_ids.append(member.id)
        self._went.append((now, member.id))
        self._rumors.add(member.id, datagrams.encode_rumor(Gone(member.id, member.incarnation, state is State.LEFT)))

    def _put_in(self, member: Member) -> None:
        """Add `member` to `in_ring_ids` and update the size, checksum and version."""
        self.in_ring_ids.append(member.id)
        self.size += 1
        self.sum ^= _hash(member.id, member.boot)
        self.version += 1

    def _take_out(self, member: Member) -> None:
        """Remove `member` from `in_ring_ids` or `dead_ids`. Call this before changing its state or boot."""
        if member.is_in_ring:
            self.in_ring_ids.remove(member.id)
            self.size -= 1
            self.sum ^= _hash(member.id, member.boot)
            self.version += 1
        elif member.state is State.DEAD:
            self.gone_ids.remove(member.id)

    def _turn(self, now: float, member: Member, state: State) -> None:
        if member.state is not state:
            member.state = state
            member.since = now

    def _shared_address(self, member: Member) -> Whereabouts | None:
        """Return the addresses of `member` to share with peers, or None if only host-local ones are known."""
        for peer in (member.peer, member.announced):
            if peer is not None and (self._tells_loopback or not is_only_here(peer[0])):
                http_host = peer[0] if member.http[0] == member.peer[0] else member.http[0]
                return Whereabouts(peer, (http_host, member.http[1]))
        return None

    def _forget(self, member: Member) -> None:
        """Delete `member` from the table and stop gossiping about it."""
        self._take_out(member)
        self._rumors.drop(member.id)
        del self._members[member.id]
        self.forgotten += 1

    def _make_room(self) -> bool:
        """Reap the member that died or left longest ago, and return whether there was one."""
        departed = [member for member in self.all() if not member.is_in_ring]
        oldest = min(departed, key=lambda member: member.since, default=None)
        if oldest is None:
            return False
        self._forget(oldest)
        return True


def _hash(node: NodeId, boot: str) -> int:
    return xxhash.xxh3_64_intdigest(f"{node}\0{boot}".encode())
