"""Wires the membership components together. Start here when reading this subpackage.

- `membership.py` and `prober.py` track which members are alive.
- `gossip.py` replicates the cluster state, and `directory.py` tracks which keys each peer stores.
- `bootstrapper.py` dials new peers, `link_pool.py` connects to members, and `swim_driver.py` handles datagrams.

The components are loosely coupled. `Roster` routes events among them and to one listener for the rest of the node.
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
    """Receives membership events on behalf of the rest of the node."""

    def member_is_there(self, member: Member) -> None:
        """Handle a live member that has joined, recovered, or changed its address, name or capacity."""

    def member_is_away(self, member: Member) -> None:
        """Handle a member that is suspected, has died or has left."""

    def probe_answered(self, node: NodeId, round_trip_s: float) -> None:
        """Handle a round-trip time measured by a probe of `node`."""

    def has_caught_up(self) -> None:
        """Handle this node having merged a peer's full state and tombstones."""


class Roster:
    """Owns a node's membership components and routes events among them."""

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
        """Create the components without starting any I/O.

        Args:
            gossip_loopback: Whether to share loopback addresses, because this node listens only on loopback.
            is_cloud: Whether this is a cloud node, which accepts no members.
        """
        me, boot = introduction.node, introduction.boot
        self.twin = asyncio.Event()
        """Set when another live node that started earlier has this node's ID."""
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
        """Schedules a dial to a discovered address."""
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

    # Lifecycle

    async def listen(self, address: Address) -> None:
        """Start the membership protocol on `address`. Raises `OSError` if the port is in use."""
        await self._heartbeat.start(self._network, address)

    def introduce(self) -> None:
        """Start gossiping that this node is alive. Call this once it is listening."""
        self.membership.introduce(self._introduction.hello())

    def has_addresses(self, own: OwnAddresses) -> None:
        """Advertise the device's new addresses, drop stale connections and look for peers on a new LAN."""
        has_moved = self._introduction.has_addresses(own)
        self._say_where(has_moved=has_moved)
        self.links.keep_to(own.all)
        if own.lan != self._lan:  # Ignore changes that affect only container or VPN interfaces.
            self._lan = own.lan
            self._meeting.look_again()
            self._heartbeat.seek()

    def _say_where(self, *, has_moved: bool) -> None:
        """Copy the advertised addresses to the membership table, and gossip them immediately if `has_moved`."""
        self.membership.is_at(self._introduction.whereabouts(), has_moved=has_moved)
        if has_moved:
            _log.info("this node's address changed to %s", shown(self._introduction.whereabouts().peer))
            self.spread()

    def spread(self) -> None:
        """Start gossiping the queued rumors without waiting for the next probe."""
        self._heartbeat.spread()

    async def leave(self) -> None:
        """Notify all members that this node is leaving, by datagram and over the open connections."""
        self._heartbeat.goodbye()
        await self.links.tell(messages.Leave(), GOODBYE_TIMEOUT_S, open_only=True)

    async def close(self) -> None:
        """Stop the membership protocol and close all outbound connections."""
        self._heartbeat.close()
        await self.sync.close()
        await self.following.close()
        await self._meeting.close()
        await self.links.close()

    # Connection events

    def _met(self, link: Link) -> None:
        """Record a successful outbound handshake in the membership table."""
        hello, peer = link.hello, link.address
        http = (hello.http_host or peer[0], hello.http_port)
        self._changed(self.membership.met(asyncio.get_running_loop().time(), hello, peer, http))

    async def _met_stranger(self, link: Link) -> None:
        """Exchange the full cluster state with a newly discovered peer."""
        await self._heartbeat.exchange(link)

    def _lost(self, node: NodeId) -> None:
        """Probe `node` after its connection was lost."""
        self._heartbeat.lost(node)

    def greeted(self, protocol: PeerProtocol, hello: messages.Hello) -> None:
        """Handle the `Hello` of an inbound connection by scheduling a dial back to the peer.

        The connection is closed if the peer has this node's ID or is trying to join a cloud node.
        """
        if hello.id == self._introduction.node:
            if hello.boot != self._introduction.boot:
                self._met_twin(hello)
            protocol.close("this node has the same id")
        elif self._is_cloud and hello.peer_port:
            protocol.close(
                "this is a cloud node, which has no members: connect to it with --cloud edgecache://HOST:PORT"
            )
        elif 0 < hello.peer_port < 65536:
            if hello.your_host:
                self._say_where(has_moved=self._introduction.was_reached_at((hello.your_host, hello.your_port)))
            for host in dict.fromkeys((hello.peer_host or protocol.remote_host, hello.own_host)):
                if host:
                    self.sighted(Sighting(hello.id, hello.boot, hello.name, (host, hello.peer_port)))

    def _met_twin(self, hello: messages.Hello) -> None:
        """Log that another node has this node's ID, and set `id_conflict` if this node started later."""
        me = self._introduction
        _log.error("node %r has this node's id %s; was its disk image cloned?", hello.name, me.node)
        if me.boot > hello.boot:
            self.twin.set()

    # Gossip events

    def left(self, member: messages.Hello) -> None:
        """Mark the sender of a leave message as having left."""
        self._changed(self.membership.left(asyncio.get_running_loop().time(), member.id, member.boot))

    def heard_state(self, state: messages.State) -> None:
        """Merge the cluster state that a peer pushed. Raises `RemoteProtocolError` if it is invalid."""
        self._heard(self.gossip.merge(asyncio.get_running_loop().time(), state))

    def _heard(self, heard: Heard) -> None:
        """Act on merged gossip: drop outdated entries, apply tombstones and propagate membership changes."""
        for candidate in heard.to_call:
            self.sighted(candidate)
        if heard.outdated:
            dropped = self._sweep.outdated()
            for name in heard.outdated:
                current = self._versions.table.current()[name]
                args = f"{name}@{current.version}", current.by or "an unknown user", dropped
                _log.info("%s is current now, requested by %s: dropped %d features of other versions", *args)
        for name in heard.coming:
            pending = self._versions.table.coming()[name]
            version = f"{name}@{pending.version}"
            _log.info("%s will be current when a node runs it, requested by %s", version, pending.by)
        self._changed(heard.changed)
        if heard.changed or heard.outdated:
            self.spread()
        if heard.removed:
            self.sync.merge(heard.removed)
        if heard.is_all:
            self._has_state = True
            self._check_caught_up()

    def _check_caught_up(self) -> None:
        """Log the entries that a sync dropped, and notify the listener once both state and tombstones have arrived."""
        if self.sync.dropped:
            _log.info("dropped %d features that were deleted or replaced through other members", self.sync.dropped)
            self.sync.dropped = 0
        if self._has_state and self.sync.has_synced:
            self._listener.has_caught_up()

    def _changed(self, members: list[Member]) -> None:
        """Log changed members and propagate their state to the listener, the connection pool and the directory."""
        for member in members:
            if member.state is State.ALIVE:
                self.sync.mark_responsive(member.id)
                self._listener.member_is_there(member)
            else:
                self._listener.member_is_away(member)
            status = f"member {member.name!r} at {shown(member.peer)} is {member.state}"
            if status != member.logged:  # Often only the incarnation or capacity has changed.
                _log.info("%s (%d in the ring)", status, self.membership.size)
                member.logged = status
            if member.is_in_ring:
                self.links.follow(member)
            else:
                self.directory.forget(member.id)
        if any(not member.is_in_ring for member in members):
            self.links.tidy(asyncio.get_running_loop().time())
