"""Connects a node with the other members of its cluster: start here to read about members.

The parts know little of each other: `membership.py` and `probing.py` find out which members are alive, `gossip.py` what
they know, `directory.py` which keys they hold; `meeting.py` dials strangers and `links.py` members, `heartbeat.py` has
the datagrams. The roster passes news from one part to the others, and to one listener for the rest of the node.
"""

from __future__ import annotations

import asyncio
import logging
import random
from typing import TYPE_CHECKING, Protocol

from ...common.discovery.sightings import Sighting
from ...common.network.base import shown
from ...protocol import messages
from .contact import Contact
from .directory import Directory
from .directory_sync import Following
from .gossip import Gossip
from .heartbeat import Heartbeat
from .journal import Journal
from .links import Links
from .meeting import Meeting
from .membership import Membership, State
from .rumors import Rumors
from .write_sync import WriteSync

if TYPE_CHECKING:
    from ...common.discovery.interfaces import OwnAddresses
    from ...common.network.base import Address, Network
    from ...common.network.link import Link
    from ...common.network.peer_protocol import PeerProtocol
    from ...common.stats import Stats
    from ..store.tiers import Tiers
    from ..validity.admission import Validity
    from ..validity.sweep import Sweep
    from .gossip import Heard
    from .introduction import Introduction
    from .membership import Member
    from .ring import NodeId

GOODBYE_TIMEOUT_S = 1.0

_log = logging.getLogger(__name__)


class RosterListener(Protocol):
    """What the rest of a node does when something changes among the members."""

    def member_is_there(self, member: Member) -> None:
        """`member` is alive: it is new, has returned, or has changed its address, name or capacity."""

    def member_is_away(self, member: Member) -> None:
        """`member` is suspected, dead, or has left."""

    def probe_answered(self, node: NodeId, round_trip_s: float) -> None:
        """`node` answered a small question after `round_trip_s`."""

    def has_caught_up(self) -> None:
        """This node has taken in all that a member knows."""


class Roster:
    """Knows the other members, and exchanges news with them."""

    def __init__(
        self,
        introduction: Introduction,
        network: Network,
        *,
        store: Tiers,
        validity: Validity,
        sweep: Sweep,
        listener: RosterListener,
        stats: Stats,
        seed: str,
        tells_loopback: bool,
        is_cloud: bool,
    ) -> None:
        """`tells_loopback`: this node listens only on this device, so its members may do so too.

        `is_cloud`: this is a cloud node, which has no members.
        """
        me, boot = introduction.node, introduction.boot
        self.twin = asyncio.Event()
        """Set when another live node has this node's id and was started earlier."""
        self._introduction = introduction
        self._network = network
        self._versions = validity.versions
        self._has_state = False
        self._sweep = sweep
        self._listener = listener
        self._is_cloud = is_cloud
        self._lan: tuple[str, ...] = ()
        rumors = Rumors()
        self.membership = Membership(me, boot, rumors, tells_loopback=tells_loopback)
        self.gossip = Gossip(self.membership, validity.versions, validity.order, rumors)
        self.links = Links(
            introduction=introduction,
            network=network,
            membership=self.membership,
            stats=stats,
            on_met=self._met,
            on_lost=self._lost,
            on_twin=self._met_twin,
            receive_into=store.memory.arriving,
        )
        self.sync = WriteSync(
            self.links, self.membership, validity=validity, sweep=sweep, store=store, on_synced=self._check_caught_up
        )
        self._meeting = Meeting(
            self.membership, self.links, random.Random(f"{seed}:{me}:links"), on_met=self._met_stranger
        )
        self.sighted = self._meeting.sighted
        """Dials a node that may be at an address."""
        self.journal = Journal(boot, store.__contains__)
        store.report_changes(self.journal.touch)
        self.directory = Directory(me, self.journal)
        self.following = Following(self.directory, self.membership, self.links)
        self.contact = Contact(self.membership)
        self._heartbeat = Heartbeat(
            membership=self.membership,
            contact=self.contact,
            gossip=self.gossip,
            sync=self.sync,
            following=self.following,
            rumors=rumors,
            links=self.links,
            stats=stats,
            rng=random.Random(f"{seed}:{me}:heartbeat"),
            store=store,
            on_heard=self._heard,
            on_change=self._changed,
            on_timed=listener.probe_answered,
        )

    # -- from start to end ----------------------------------------------------------------------------------------

    async def listen(self, address: Address) -> None:
        """Send and receive datagrams at `address`; OSError when the port is taken."""
        await self._heartbeat.start(self._network, address)

    def introduce(self) -> None:
        """Begin to announce this node, which listens now."""
        self.membership.introduce(self._introduction.hello())

    def has_addresses(self, own: OwnAddresses) -> None:
        """React to the device's new addresses."""
        has_moved = self._introduction.has_addresses(own)
        self._say_where(has_moved=has_moved)
        self.links.keep_to(own.all)
        if own.lan != self._lan:  # otherwise only a container or a VPN came or went
            self._lan = own.lan
            self._meeting.look_again()
            self._heartbeat.seek()

    def _say_where(self, *, has_moved: bool) -> None:
        self.membership.is_at(self._introduction.whereabouts(), has_moved=has_moved)
        if has_moved:
            _log.info("this node is at %s now", shown(self._introduction.whereabouts().peer))
            self.spread()

    def spread(self) -> None:
        """Send news to the members now, without waiting for the next probe."""
        self._heartbeat.spread()

    async def leave(self) -> None:
        """Say goodbye to all members."""
        self._heartbeat.goodbye()
        await self.links.tell(messages.Leave(), GOODBYE_TIMEOUT_S, open_only=True)

    async def close(self) -> None:
        """End all datagrams and connections."""
        self._heartbeat.close()
        await self.sync.close()
        await self.following.close()
        await self._meeting.close()
        await self.links.close()

    # -- meeting nodes --------------------------------------------------------------------------------------------

    def _met(self, link: Link) -> None:
        """A node has answered this node's call."""
        hello, peer = link.hello, link.address
        http = (hello.http_host or peer[0], hello.http_port)
        self._changed(self.membership.met(asyncio.get_running_loop().time(), hello, peer, http))

    async def _met_stranger(self, link: Link) -> None:
        await self._heartbeat.exchange(link)

    def _lost(self, node: NodeId) -> None:
        self._heartbeat.lost(node)

    def greeted(self, protocol: PeerProtocol, hello: messages.Hello) -> None:
        """A peer has connected to this node: call it back, unless it is this node itself or a clone of it."""
        if hello.id == self._introduction.node:
            if hello.boot != self._introduction.boot:
                self._met_twin(hello)
            protocol.close("this node has the same id")
        elif self._is_cloud and hello.peer_port:
            protocol.close("this is a cloud node, which has no members: use it by --cloud edgecache://HOST:PORT")
        elif 0 < hello.peer_port < 65536:
            if hello.your_host:
                self._say_where(has_moved=self._introduction.was_reached_at((hello.your_host, hello.your_port)))
            for host in dict.fromkeys((hello.peer_host or protocol.remote_host, hello.own_host)):
                if host:
                    self.sighted(Sighting(hello.id, hello.boot, hello.name, (host, hello.peer_port)))

    def _met_twin(self, hello: messages.Hello) -> None:
        """Another node has this node's id."""
        me = self._introduction
        _log.error("node %r has this node's id %s: a cloned disk image?", hello.name, me.node)
        if me.boot > hello.boot:
            self.twin.set()

    # -- news from members ----------------------------------------------------------------------------------------

    def left(self, member: messages.Hello) -> None:
        """A member has said goodbye."""
        self._changed(self.membership.left(asyncio.get_running_loop().time(), member.id, member.boot))

    def heard_state(self, state: messages.State) -> None:
        """A peer has sent all that it knows."""
        self._heard(self.gossip.merge(asyncio.get_running_loop().time(), state))

    def _heard(self, heard: Heard) -> None:
        for sighting in heard.to_call:
            self.sighted(sighting)
        if heard.outdated:
            gone = self._sweep.outdated()
            for name in heard.outdated:
                current = self._versions.table.current()[name]
                said = f"{name}@{current.version}", current.by or "an unknown user", gone
                _log.info("%s is current now, requested by %s: dropped %d features of other versions", *said)
        for name in heard.coming:
            coming = self._versions.table.coming()[name]
            version = f"{name}@{coming.version}"
            _log.info("%s will be current when a node runs it, requested by %s", version, coming.by)
        self._changed(heard.changed)
        if heard.changed or heard.outdated:
            self.spread()
        if heard.removed:
            self.sync.merge(heard.removed)
        if heard.is_all:
            self._has_state = True
            self._check_caught_up()

    def _check_caught_up(self) -> None:
        if self.sync.dropped:
            _log.info("dropped %d features that were deleted or replaced through other members", self.sync.dropped)
            self.sync.dropped = 0
        if self._has_state and self.sync.has_synced:
            self._listener.has_caught_up()

    def _changed(self, members: list[Member]) -> None:
        """React to members that joined, left, died or returned."""
        for member in members:
            if member.state is State.ALIVE:
                self.sync.mark_responsive(member.id)
                self._listener.member_is_there(member)
            else:
                self._listener.member_is_away(member)
            said = f"member {member.name!r} at {shown(member.peer)} is {member.state}"
            if said != member.logged:  # often only its incarnation has changed, or its capacity
                _log.info("%s (%d in the ring)", said, self.membership.size)
                member.logged = said
            if member.is_in_ring:
                self.links.follow(member)
            else:
                self.directory.forget(member.id)
        if any(not member.is_in_ring for member in members):
            self.links.tidy(asyncio.get_running_loop().time())
