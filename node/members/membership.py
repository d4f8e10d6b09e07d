"""Keeps the table of members and of which are alive, as far as this node has heard. Pure.

mDNS only serves the first meeting: it takes minutes to notice that a node is dead (docs/architecture.md), and anybody
on the network can announce anything. The members find out which of them are alive by probing each other (`probing.py`),
and spread the results. This table collects them, after SWIM (Das, Gupta, Motivala, DSN 2002).

**One order for all claims.** A claim about a member names the member's *incarnation*, a number that only the member
itself raises. Of two claims, the greater (incarnation, rank) counts, with the ranks alive < suspect < dead < left: the
precedence of SWIM's section 4.2, in one comparison. So nodes may hear claims in any order. A member that hears that it
is suspected or dead raises its incarnation and announces that it is alive. As in memberlist, but not in SWIM, a dead
member can return: a node that was cut off does so in the same way.

**Suspicion** (section 4.2) gives the accused member time to do that. The time is Lifeguard's (Dadgar, Phillips, Currey,
"Lifeguard: Local Health Awareness for More Accurate Failure Detection", DSN-W 2018, section IV.B): it starts long,
since a single accuser may itself be at fault, and gets shorter with each other node that confirms the suspicion.

The ring contains the alive and the suspect members, so that a hiccup moves no keys; but nodes ask a suspect last.

**Where a member is** does not follow from that order, since it differs from node to node: a device on two networks has
an address on each, and one behind a gateway another on each side. A member is where it last proved itself to this node,
by a handshake that this node began. The address that it announces counts only if this node has not met it, or if the
announcement has changed: then it has moved. When it does not answer, this node tries all other addresses at which it
was seen (`links.py`).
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

# A member survives a stall of 5 s: the first probe that it misses fails after 1 s, and it has 4.5 s more to refute.
SUSPICION_MIN_S = 4.5
SUSPICION_MAX_S = 9.0
CONFIRMATIONS_MAX = 3  # Lifeguard's K: with so many confirmations, the time is shortest
GONE_REMEMBERED_S = 3600.0
ELSEWHERE_MAX = 3
# 0.7 KB each on every node; a full exchange then takes three questions. The round of probes limits larger clusters: a
# change of directories takes as many seconds to spread as there are members.
MEMBERS_MAX = 1024


class State(StrEnum):
    """What this node believes about a member."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


_STATES = tuple(State)  # the order is the rank
_RANK = {state: rank for rank, state in enumerate(_STATES)}
_IN_RING = (State.ALIVE, State.SUSPECT)


@dataclass(slots=True)
class Member:
    """This node's knowledge of another one."""

    id: NodeId
    boot: str
    name: str
    peer: tuple[str, int]
    http: tuple[str, int]
    capacity_bytes: int
    used_bytes: int
    state: State
    since: float  # the time of the last change of `state`
    incarnation: int = 0
    announced: tuple[str, int] | None = None
    """The address that it announced; None if it has announced none."""
    elsewhere: list[tuple[str, int]] = field(default_factory=list)
    """Other addresses where it was or may be, the latest first."""
    logged: str = ""
    """What the log has of it."""

    @property
    def is_in_ring(self) -> bool:
        """Whether it holds keys."""
        return self.state in _IN_RING


@dataclass(slots=True)
class _Suspicion:
    """When a suspicion began, and which nodes have it: first the accuser, then those that confirmed it."""

    began_at: float
    by: list[NodeId] = field(default_factory=list)


class Membership:
    """The other members. `heard_*` take in claims, and `tick` ends suspicions; both return the changed members."""

    def __init__(self, me: NodeId, boot: str, rumors: Rumors, *, tells_loopback: bool = False) -> None:
        """`tells_loopback`: whether to spread addresses on 127.0.0.1, because all members are on this device."""
        self.me = me
        self.boot = boot
        self.incarnation = 0
        self.refutations = 0
        """How often this node had to refute a claim against it: the accuser's fault, or a sign that it is slow."""
        self.version = 0
        """Counts changes of the members in the ring, of their addresses and boots."""
        self.in_ring_ids: list[NodeId] = []
        """The other members in the ring, unordered."""
        self.size = 1
        """The number of members in the ring, with this node."""
        self.gone_ids: list[NodeId] = []
        """The dead members, without those that left."""
        self.forgotten = 0
        """Counts the members that this table has dropped."""
        self._rumors = rumors
        self._tells_loopback = tells_loopback
        self._self: Alive | None = None
        self._is_leaving = False
        self._members: dict[NodeId, Member] = {}
        self._suspicions: dict[NodeId, _Suspicion] = {}
        self._went: deque[tuple[float, NodeId]] = deque()
        self.sum = _hash(me, boot)
        """64 bits, equal on two nodes that have the same members in the ring with the same boots."""

    # -- questions ----------------------------------------------------------------------------------------------

    def all(self) -> list[Member]:
        """All other members, with those that died or left within the last hour."""
        return [self._members[node] for node in sorted(self._members)]

    def get(self, node: NodeId) -> Member | None:
        """The member with that id."""
        return self._members.get(node)

    def in_ring(self) -> list[Member]:
        """The other members in the ring: alive or suspect."""
        return [self._members[node] for node in sorted(self.in_ring_ids)]

    def is_alive(self, node: NodeId) -> bool:
        """Whether `node` is a member that no node suspects."""
        member = self._members.get(node)
        return member is not None and member.state is State.ALIVE

    def digest(self) -> bytes:
        """`sum` as bytes."""
        return self.sum.to_bytes(8, "little")

    # -- this node ----------------------------------------------------------------------------------------------

    def introduce(self, me: Hello) -> None:
        """Announce this node as `me` describes it."""
        self._self = Alive(
            self.me, self.incarnation, self.boot, me.name, me.peer_host, me.peer_port, me.http_host, me.http_port,
            me.capacity_bytes,
        )  # fmt: skip
        self._rumors.add(self.me, datagrams.encode_rumor(self._self))

    def is_at(self, at: Whereabouts, *, has_moved: bool) -> None:
        """Announce `at` as the place where others reach this node; `has_moved`: in place of all earlier claims."""
        if self._self is None:
            return
        (peer_host, peer_port), (http_host, http_port) = at.peer, at.http
        self._self = replace(
            self._self, peer_host=peer_host, peer_port=peer_port, http_host=http_host, http_port=http_port
        )
        if has_moved and not self._is_leaving:
            self._outdo(self.incarnation)

    def described(self) -> list[messages.Member]:
        """This node and all members that it knows, in the form that nodes exchange."""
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
                m.id, m.boot, m.name, *at.peer, *at.http, m.capacity_bytes, m.incarnation, _RANK[m.state]
            )
            for m in self.all()
            if (at := self._shared_address(m)) is not None
        ]  # fmt: skip
        return members

    def leave(self) -> bytes:
        """Announce that this node leaves, and stop refuting rumors; returns the goodbye to send to all members."""
        self._is_leaving = True
        goodbye = datagrams.encode_rumor(Gone(self.me, self.incarnation, True))
        self._rumors.add(self.me, goodbye)
        return goodbye

    def _refute(self, incarnation: int) -> None:
        """Announce that this node is alive, against a claim about its `incarnation`."""
        if self._is_leaving or self._self is None or incarnation < self.incarnation:
            return
        self.refutations += 1
        self._outdo(incarnation)

    def _outdo(self, incarnation: int) -> None:
        assert self._self is not None
        self.incarnation = min(incarnation + 1, messages.INCARNATION_MAX)
        self._self = replace(self._self, incarnation=self.incarnation)
        self._rumors.add(self.me, datagrams.encode_rumor(self._self))

    # -- claims -------------------------------------------------------------------------------------------------

    def met(self, now: float, hello: Hello, peer: tuple[str, int], http: tuple[str, int]) -> list[Member]:
        """Take a handshake with the sender of `hello`, which was dialled at `peer`, as proof that it is there."""
        known = self._members.get(hello.id)
        # A later boot has not heard yet what incarnation the earlier one had.
        incarnation = known.incarnation if known is not None and known.boot <= hello.boot else 0
        said = Alive(hello.id, incarnation, hello.boot, hello.name, *peer, *http, hello.capacity_bytes)
        changed = self._alive(now, said, is_proof=True)
        member = self._members.get(hello.id)
        if member is None:
            return changed
        if not member.is_in_ring and member.boot < hello.boot:  # it will say itself that it is alive
            member.boot = sys.intern(hello.boot)
        if host := hello.peer_host or hello.own_host:
            member.announced = (host, hello.peer_port)
        if member.peer == peer:
            return changed
        self._is_at(member, peer, http)
        return changed or [member]

    def heard_alive(self, now: float, said: Alive) -> list[Member]:
        """Take in the claim that `said.id` is alive, at that incarnation and boot."""
        return self._alive(now, said, is_proof=False)

    def _alive(self, now: float, said: Alive, *, is_proof: bool) -> list[Member]:
        if said.id == self.me:
            if said.boot != self.boot:
                self._refute(said.incarnation)
            else:  # they have it from an earlier boot
                self.incarnation = max(self.incarnation, said.incarnation)
            return []
        known = self._members.get(said.id)
        at = (said.peer_host, said.peer_port) if said.peer_host and said.peer_port else None
        if known is None:
            if at is None:  # this node could not reach it
                return []
            if len(self._members) >= MEMBERS_MAX and not self._make_room():
                return []
            # Each datagram brings the id as a new string, and many places keep it: interned, they share one.
            node = sys.intern(said.id)
            known = Member(
                node, said.boot, said.name, at, (said.http_host, said.http_port), said.capacity_bytes, 0, State.LEFT,
                now, -1, announced=None if is_proof else at,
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
        if at is not None and not is_proof:
            before, known.announced = known.announced, at
            if is_new_boot or (before is not None and before != at):
                self._is_at(known, at, (said.http_host, said.http_port))
            elif at != known.peer:
                self.may_be_at(known, at)
        elif at is not None:
            self._is_at(known, at, (said.http_host, said.http_port))
        self._turn(now, known, State.ALIVE)
        self._put_in(known)
        if at is None or self._tells_loopback or not is_only_here(at[0]):
            # With the address of the claim or none: the one that this node uses may be outdated, or wrong for others.
            self._rumors.add(known.id, datagrams.encode_rumor(said))
        return [known]

    def _is_at(self, member: Member, peer: tuple[str, int], http: tuple[str, int]) -> None:
        """Call `member` at `peer` from now on, and remember where it was."""
        before = member.peer
        member.peer, member.http = (sys.intern(peer[0]), peer[1]), (sys.intern(http[0]), http[1])
        if peer != before:
            self.version += 1
            member.elsewhere = [it for it in member.elsewhere if it != peer]
            self.may_be_at(member, before)

    def may_be_at(self, member: Member, peer: tuple[str, int]) -> bool:
        """Remember `peer` as an address to try when `member` does not answer; whether that is news."""
        if peer == member.peer or peer in member.elsewhere:
            return False
        member.elsewhere = [peer, *member.elsewhere][:ELSEWHERE_MAX]
        return True

    def heard_suspected(self, now: float, said: Suspected) -> list[Member]:
        """Take in the claim of `said.by`, perhaps this node's own prober, that `said.id` does not answer."""
        if said.id == self.me:
            self._refute(said.incarnation)
            return []
        member = self._members.get(said.id)
        if member is None or (said.incarnation, 1) < (member.incarnation, _RANK[member.state]):
            return []
        if (said.incarnation, member.state) == (member.incarnation, State.SUSPECT):
            suspicion = self._suspicions[said.id]
            # Spread only confirmations by other nodes, and no more than count.
            if said.by not in suspicion.by and len(suspicion.by) <= CONFIRMATIONS_MAX:
                suspicion.by.append(said.by)
                self._rumors.add(f"{said.id} {said.by}", datagrams.encode_rumor(said))
            return []
        member.incarnation = said.incarnation
        self._suspicions[said.id] = _Suspicion(now, [said.by])
        self._take_out(member)  # and put it in again below: it may have been dead, and outside the ring
        self._turn(now, member, State.SUSPECT)
        self._put_in(member)
        self._rumors.add(said.id, datagrams.encode_rumor(said))
        return [member]

    def heard_gone(self, now: float, said: Gone) -> list[Member]:
        """Take in the claim that `said.id` is dead or has left."""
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
        """`node` has said goodbye itself; ignored if it has started again since `boot`."""
        member = self._members.get(node)
        if member is None or member.boot != boot:
            return []
        return self.heard_gone(now, Gone(node, member.incarnation, True))

    def heard_all(self, now: float, claims: Sequence[messages.Member]) -> list[Member]:
        """Take in all that a peer believes about members.

        A member that the peer believes dead is only suspected here: on the other side of a split all members seem dead,
        and none of them may be lost when the split ends.
        """
        changed: list[Member] = []
        for it in claims:
            state, known = _STATES[it.state], self._members.get(it.id)
            claimed = state, it.boot, it.incarnation
            if state is State.ALIVE and known and (known.state, known.boot, known.incarnation) == claimed:
                continue  # nothing new, which is the usual case
            if state in _IN_RING:
                changed += self.heard_alive(
                    now,
                    Alive(
                        it.id, it.incarnation, it.boot, it.name, it.peer_host, it.peer_port, it.http_host,
                        it.http_port, it.capacity_bytes,
                    ),
                )  # fmt: skip
            if state is State.LEFT:
                changed += self.heard_gone(now, Gone(it.id, it.incarnation, True))
            elif state is not State.ALIVE:
                changed += self.heard_suspected(now, Suspected(it.id, it.incarnation, self.me))
        return changed

    def doubts(self, node: NodeId) -> bytes | None:
        """The rumor that `node` is suspected or gone, to send to `node` itself first; None if it is alive.

        Lifeguard's "buddy system" (section IV.C), extended to dead members.
        """
        member = self._members.get(node)
        if member is None or member.state is State.ALIVE:
            return None
        if member.state is State.SUSPECT:
            return datagrams.encode_rumor(Suspected(node, member.incarnation, self._suspicions[node].by[0]))
        return datagrams.encode_rumor(Gone(node, member.incarnation, member.state is State.LEFT))

    # -- time ---------------------------------------------------------------------------------------------------

    def deadline(self) -> float:
        """When `tick` is next needed."""
        if self._suspicions:
            return min(self._ends_at(suspicion) for suspicion in self._suspicions.values())
        return self._went[0][0] + GONE_REMEMBERED_S if self._went else math.inf

    def tick(self, now: float) -> list[Member]:
        """Declare suspects dead when their time to refute is over, and forget members that went an hour ago."""
        changed: list[Member] = []
        over = [node for node, it in self._suspicions.items() if now >= self._ends_at(it)] if self._suspicions else ()
        for node in over:
            member = self._members[node]
            self._end(now, member, State.DEAD)
            changed.append(member)
        while self._went and now >= self._went[0][0] + GONE_REMEMBERED_S:  # exactly the sum that `deadline` returns
            went_at, node = self._went.popleft()
            gone = self._members.get(node)
            if gone is not None and not gone.is_in_ring and gone.since == went_at:
                self._forget(gone)
        return changed

    def stalled(self, late_s: float) -> None:
        """Extend all suspicions by `late_s`, for which this node was stalled and could not hear refutations."""
        for suspicion in self._suspicions.values():
            suspicion.began_at += late_s

    def _ends_at(self, suspicion: _Suspicion) -> float:
        """When the time to refute ends; it shrinks with the logarithm of the confirmations (Lifeguard, IV.B)."""
        others = min(CONFIRMATIONS_MAX, self.size - 2)  # nodes that could confirm it
        if others < 1:
            return suspicion.began_at + SUSPICION_MIN_S
        share = math.log(len(suspicion.by)) / math.log(others + 1)
        return suspicion.began_at + max(SUSPICION_MIN_S, SUSPICION_MAX_S - (SUSPICION_MAX_S - SUSPICION_MIN_S) * share)

    # -- the table ----------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Assert that the bookkeeping agrees with itself."""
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
        self._suspicions.pop(member.id, None)
        self._take_out(member)
        self._turn(now, member, state)
        if state is State.DEAD:
            self.gone_ids.append(member.id)
        self._went.append((now, member.id))
        self._rumors.add(member.id, datagrams.encode_rumor(Gone(member.id, member.incarnation, state is State.LEFT)))

    def _put_in(self, member: Member) -> None:
        self.in_ring_ids.append(member.id)
        self.size += 1
        self.sum ^= _hash(member.id, member.boot)
        self.version += 1

    def _take_out(self, member: Member) -> None:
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
        """Where nodes that have not met `member` may reach it; None if this node knows it on this device only."""
        for peer in (member.peer, member.announced):
            if peer is not None and (self._tells_loopback or not is_only_here(peer[0])):
                http_host = peer[0] if member.http[0] == member.peer[0] else member.http[0]
                return Whereabouts(peer, (http_host, member.http[1]))
        return None

    def _forget(self, member: Member) -> None:
        self._take_out(member)
        self._rumors.drop(member.id)
        del self._members[member.id]
        self.forgotten += 1

    def _make_room(self) -> bool:
        """Forget the member that has been gone for longest; False if none is gone."""
        gone = [member for member in self.all() if not member.is_in_ring]
        oldest = min(gone, key=lambda member: member.since, default=None)
        if oldest is None:
            return False
        self._forget(oldest)
        return True


def _hash(node: NodeId, boot: str) -> int:
    return xxhash.xxh3_64_intdigest(f"{node}\0{boot}".encode())
