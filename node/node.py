"""Wires a node's components together and owns its sockets, tasks and timers. The components make all decisions.

A real process supplies a `Machine` with TCP, mDNS and torch. A simulation supplies an in-memory network and virtual
time.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from ..common.discovery.interfaces import OwnAddresses, is_loopback
from ..common.discovery.sightings import Announcement, Sighting
from ..common.network.base import Address, Server
from ..common.network.partials import Partials
from ..common.tasks import Tasks
from ..protocol import messages
from . import status
from .encoders import KnownEncoders
from .eviction.policies import POLICIES
from .invalidations import Invalidations
from .lookup.delegation import Delegation
from .lookup.keeping import Keeping
from .lookup.lookup import Lookup
from .lookup.prefetching import Prefetching
from .lookup.unanswered import PATIENCE_S, Unanswered
from .machine import Machine
from .members.contact import BACK_S
from .members.encoder_uses import EncoderUses
from .members.introduction import Introduction
from .members.ring import Ring
from .members.ring_history import RingHistory
from .members.roster import Roster
from .peers.activity import Activities
from .peers.calls import PeerCalls
from .peers.cost import Costs
from .peers.lease_coordinator import LeaseDesk
from .peers.peer_selector import Neighbourhood
from .peers.streams import Streams
from .peers.writes import WriteSender
from .placement.cloud_repair import CloudRepair
from .placement.copies import Copies
from .placement.handover import hand_over
from .placement.moving import Moving
from .restart import Lasting
from .serving.delegated import DelegatedImages
from .serving.inbound import Inbound
from .serving.programs import Programs
from .serving.responder import Responder
from .serving.sharing import Sharing
from .settings import Settings
from .store.memory.arena import Arena
from .store.memory.memory import MemoryStore
from .store.memory.resizing import Resizing
from .store.second_use import SecondUse
from .store.tiers import Tiers, count_of
from .validity.admission import Validity
from .validity.conversions import Conversions
from .validity.retention import Retention
from .validity.sweep import Sweep
from .validity.versions import Versions
from .validity.write_order import WriteOrder

if TYPE_CHECKING:
    from .identity import Identity
    from .members.membership import Member
    from .members.ring import NodeId
    from .store.memory.shared import SharedMemory

HOUSEKEEPING_S = 1.0
# Members retry a dead peer for an hour. After that, each node dials one peer from its address book per minute, which
# heals longer partitions.
REMEMBERED_CALL_S = 60.0
REMEMBERED_TIMEOUT_S = 2.0
BINDS_MAX = 5  # a port that is free for TCP may be taken for UDP
HANDOVER_TIMEOUT_S = 10.0
DEMOTE_TIMEOUT_S = 5.0
OUTBOX_TIMEOUT_S = 15.0

_log = logging.getLogger(__name__)


def _usual_memory(settings: Settings, shared: SharedMemory | None) -> MemoryStore:
    policy = POLICIES[settings.eviction](settings.memory_bytes)
    return MemoryStore(settings.memory_bytes, policy, Arena(settings.memory_bytes, shared=shared))


class Node:
    """One cluster member, from `start` to `leave`. The HTTP layer uses it through `NodeApi`."""

    def __init__(self, settings: Settings, identity: Identity, machine: Machine) -> None:
        """Create the components in dependency order. Nothing runs until `start` is called."""
        now = asyncio.get_running_loop().time
        self.name, self.id, self.boot = settings.name, identity.id, identity.boot
        self.stats = machine.stats
        self._settings = settings
        self._machine = machine

        # Validity and storage.
        memory = machine.memory  # An empty store is falsy, so compare with None.
        if memory is None:
            memory = _usual_memory(settings, machine.shared)
        self.versions = Versions(held=partial(count_of, memory, machine.disk))
        rng = random.Random(f"{machine.seed}:{self.id}:{self.boot}:writer")
        self.order = WriteOrder(rng, settings.tombstones_max, has_cloud=machine.cloud is not None)
        retention = Retention(settings.max_age_s, machine.wall, machine.uptime)
        validity = Validity(self.versions, self.order, Conversions(machine.conversions), retention)
        self.store = Tiers(
            memory,
            disk=machine.disk,
            cloud=machine.cloud,
            is_wanted=validity.is_wanted,
            is_wanted_from_cloud=validity.is_wanted_from_cloud,
            hour=machine.hour,
            second_use=SecondUse() if settings.spares_disk else None,
        )
        if machine.cloud is not None:
            machine.cloud.use_names_of(self.versions.registry.known)
        self._sweep = Sweep(validity, self.store)
        expects_others = machine.discovery is not None or bool(settings.seeds)
        self.lasting = Lasting(
            store=self.store,
            sweep=self._sweep,
            validity=validity,
            remembered_versions=machine.remembered,
            write_log=machine.write_log,
            address_book=machine.address_book,
            expects_others=expects_others,
            now=now,
        )

        # Membership. All nodes must build the same ring, so the announced capacity is fixed at startup.
        ring_capacity_bytes = self.store.capacity_bytes
        self._introduction = Introduction(
            self.id,
            self.boot,
            self.name,
            cluster=settings.cluster,
            http=settings.http,
            capacity_bytes=ring_capacity_bytes,
            abilities=settings.abilities,
            advertise=settings.advertise,
        )
        self.roster = Roster(
            self._introduction,
            machine.network,
            store=self.store,
            validity=validity,
            sweep=self._sweep,
            listener=self,
            stats=self.stats,
            seed=machine.seed,
            tells_loopback=is_loopback(settings.peer_listen[0]),
            is_cloud=settings.is_cloud,
        )
        self.membership, self.directory, self.twin = self.roster.membership, self.roster.directory, self.roster.twin
        self.roster.sync.was_away = self.lasting.was_away
        self._rings = RingHistory(self.membership, ring_capacity_bytes, settings.copies, now)

        # Peer lookups and replication.
        streams = Streams()
        self._sender = WriteSender(self.roster.links, self.roster.sync)
        self.peers = PeerCalls(
            self.roster,
            self.stats,
            self._sender,
            Partials.beside(memory.capacity_bytes),
            streams,
            self.store.peek,
        )
        self._activities = Activities(self.peers, now)
        self._costs = Costs(settings.prices)
        self.neighbourhood = Neighbourhood(
            self.id,
            peers=self.peers,
            rings=self._rings,
            costs=self._costs,
            rng=random.Random(f"{machine.seed}:{self.id}:breakers"),
            now=now,
        )
        self.desk = LeaseDesk(self.neighbourhood, held=self.store.peek, now=now)
        replicator = Copies(self.neighbourhood, now)
        self.moving = Moving(self.neighbourhood, store=self.store, copies=replicator, stats=self.stats, now=now)
        self._cloud_repair = None
        if machine.cloud is not None:
            self._cloud_repair = CloudRepair(machine.cloud, self.store, validity, self.neighbourhood, self.roster, now)

        # The request path.
        self.keeping = Keeping(
            self.store, validity, self._sweep, self.desk, replicator, now, is_cloud=settings.is_cloud
        )
        self._prefetching = Prefetching(self.store, self.neighbourhood, self.keeping, now=now, hour=machine.hour)
        self.resizing = Resizing(memory, machine.pressure, self._prefetching.resized)
        self.lookup = Lookup(
            name=self.name,
            store=self.store,
            neighbourhood=self.neighbourhood,
            desk=self.desk,
            copies=replicator,
            streams=streams,
            keeping=self.keeping,
            validity=validity,
            persistence=self.lasting,
            encoder=machine.encoder,
            delegation=Delegation(
                self.neighbourhood,
                policy=settings.delegate,
                is_secured=settings.is_secured,
                wants=validity.may_answer,
                now=now,
                stats=self.stats,
            ),
            now=now,
            stats=self.stats,
            pack=machine.pack,
            on_asked=self._prefetching.asked,
            doubt=self._doubt,
        )
        uses = EncoderUses(self.versions, self.store, self.roster.links)
        self._encoders = KnownEncoders(
            machine.encoder,
            versions=self.versions,
            store=self.store,
            roster=self.roster,
            uses=uses,
            neighbourhood=self.neighbourhood,
            expects_others=expects_others,
            strict_width=settings.strict_width,
        )
        self._invalidations = Invalidations(
            self._encoders.own,
            versions=self.versions,
            store=self.store,
            roster=self.roster,
            uses=uses,
            sweep=self._sweep,
            lasting=self.lasting,
            cloud=self._cloud_repair,
            lookup=self.lookup,
            sender=self._sender,
        )
        self.own_encoder, self.introduce = self._encoders.own, self._encoders.introduce
        self.ask_cloud_for, self.ask_who_runs = self._encoders.ask_cloud_for, self._encoders.ask_who_runs
        self.invalidate, self.clear = self._invalidations.invalidate, self._invalidations.clear

        # Handlers for peer and client connections.
        self.programs = Programs(self.lookup, self.versions, self._introduction.hello, machine.access_log)
        self.sharing = None
        if machine.shared is not None:
            self.versions.revision.on_change = machine.shared.meaning_changed
            self.sharing = Sharing(
                machine.shared,
                group=settings.share_with,
                on_uses=self.lookup.memory_reader().record_shared_hits,
                tidy=memory.take_back,
            )
        self.responder = Responder(
            store=self.store,
            keeping=self.keeping,
            desk=self.desk,
            gossip=self.roster.gossip,
            journal=self.roster.journal,
            versions=self.versions,
            stats=self.stats,
            now=now,
            heard_state=self.roster.heard_state,
            activity=self.activity,
            likeness=self.lookup.likeness,
            delegated=DelegatedImages(
                self.lookup, versions=self.versions, costs=self._costs, stats=self.stats, now=now
            ),
            is_cloud=settings.is_cloud,
            sync=self.roster.sync,
        )
        self.inbound = Inbound(
            introduction=self._introduction,
            responder=self.responder,
            programs=self.programs,
            stats=self.stats,
            receive_into=memory.arriving,
            on_greeted=self.roster.greeted,
            on_leave=self.roster.left,
            on_lost=self.desk.gone,
        )

        # Runtime state: sockets, timers and tasks.
        self._own = OwnAddresses()
        self._server: Server | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._late: Tasks[None] = Tasks()
        self._chores: dict[Callable[[], Coroutine[Any, Any, None]], asyncio.Task[None]] = {}
        self._housekeeping: asyncio.TimerHandle | None = None
        self._is_leaving = False
        self._rng = random.Random(f"{machine.seed}:{self.id}:remembered")
        self._call_remembered_at = now() + REMEMBERED_CALL_S
        self._meets_until = now() + BACK_S

    # -- start --------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start listening, peer discovery and background tasks. Raises `OSError` if the peer port is in use."""
        await self._listen()
        self._look_where_it_is()
        self.roster.introduce()
        for seed in self._settings.seeds:
            self.roster.sighted(Sighting("", "", "", seed), is_seed=True)
        for known in self.lasting.peers():
            self.roster.sighted(Sighting(known.id, "", known.name, known.address), is_remembered=True)
        if self._machine.discovery is not None:
            me = Announcement(
                id=self.id,
                boot=self.boot,
                name=self.name,
                cluster=self._settings.cluster,
                protocol_version=messages.PROTOCOL_VERSION,
                peer_port=self.peer_address[1],
                http_port=self._settings.http[1],
            )
            await self._machine.discovery.start(me, self.roster.sighted)
        self._tasks.append(asyncio.ensure_future(self._encoders.load()))
        self._housekeeping = asyncio.get_running_loop().call_later(HOUSEKEEPING_S, self._keep_time)
        self._tasks.append(asyncio.ensure_future(self.lasting.catch_up(lambda: self.roster.sync.is_catching_up)))
        self._tasks.append(asyncio.ensure_future(self._sweep.expire_forever()))
        self._tasks.append(asyncio.ensure_future(self.lasting.recall()))
        self._tasks.append(asyncio.ensure_future(self.resizing.watch()))

    async def _listen(self) -> None:
        """Bind the peer port for TCP and, except on a cloud node, for UDP."""
        for attempt in range(1, BINDS_MAX + 1):
            self._server = await self._machine.network.listen(self.inbound.protocol, self._settings.peer_listen)
            self._introduction.listens_at(self._server.address)
            if self._settings.is_cloud:
                return
            try:
                await self.roster.listen(self._server.address)
                return
            except OSError:
                self._server.close()
                if self._settings.peer_listen[1] or attempt == BINDS_MAX:
                    raise

    def _keep_time(self) -> None:
        """Run the once-per-second maintenance, starting background tasks only when they have work."""
        loop = asyncio.get_running_loop()
        self._housekeeping = loop.call_later(HOUSEKEEPING_S, self._keep_time)
        now = loop.time()
        self.roster.links.tidy(now)
        self._look_where_it_is()
        self._maintain_writes()
        if not self._settings.is_cloud:
            if self.membership.size == 1 and (peers := self.lasting.peers()):
                has_network = any(self._machine.has_route(peer.address) for peer in peers)
                self.roster.contact.looked(now, has_network=has_network)
            self.moving.tick()
            if now >= self._call_remembered_at:
                self._call_remembered_at = now + REMEMBERED_CALL_S
                self._late.start(self._call_remembered())
            if self._encoders.has_doubts(now):
                self._begin(self._encoders.forget_unused)
        self.inbound.tidy(now)
        self.store.report_uses()
        if self._invalidations.may_have_come():
            self._begin(self._invalidations.take_up)
        if self.lookup.has_stand_ins:
            self._begin(self.lookup.renew)
        if self.lasting.has_news(now):
            self._begin(self.lasting.save)

    def _maintain_writes(self) -> None:
        """Advance tombstone sync and, after startup, run any disk check, tombstone trim or cloud repair that is due."""
        self.roster.sync.tick()
        if not (self.lasting.has_recalled.is_set() and self.lasting.has_caught_up.is_set()):
            return
        if not self._sweep.is_disk_checked:  # The disk failed to open at startup.
            self._begin(self._sweep.check_disk)
        if self.order.needs_trim:
            self._begin(self._sweep.trim)
        for job in self._cloud_repair.due() if self._cloud_repair is not None else ():
            self._begin(job)

    def _begin(self, chore: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `job` in the background unless it is already running."""
        if (task := self._chores.get(chore)) is None or task.done():
            self._chores[chore] = self._late.start(chore())

    def _look_where_it_is(self) -> None:
        """Notify the membership layer if the device's addresses have changed, for example after switching networks."""
        own = self._machine.own_addresses()
        if own != self._own:
            self._own = own
            self.roster.has_addresses(own)

    async def _call_remembered(self) -> None:
        """Dial a random peer from the address book that is no longer a member."""
        lost = [peer for peer in self.lasting.peers() if peer.id != self.id and self.membership.get(peer.id) is None]
        if lost:
            peer = self._rng.choice(lost)
            await self.roster.links.at(peer.id, peer.address, REMEMBERED_TIMEOUT_S)

    def ring(self) -> Ring:
        """Return the hash ring of the current members."""
        return self._rings.ring()

    @property
    def peer_address(self) -> Address:
        """The address on which this node listens for peers."""
        assert self._server is not None
        return self._server.address

    # -- membership callbacks ---------------------------------------------------------------------------------------

    def member_is_there(self, member: Member) -> None:
        """Clear the failure history of a live `member` and save its address."""
        self.neighbourhood.is_back(member.id)
        self.lasting.met(member)

    def member_is_away(self, member: Member) -> None:
        """Release the encode leases of an unreachable `member`."""
        self.desk.gone(member.id)

    def probe_answered(self, node: NodeId, round_trip_s: float) -> None:
        """Update the latency estimate for `node` with a probe's round-trip time."""
        self._costs.answered(asyncio.get_running_loop().time(), node, round_trip_s)

    def has_caught_up(self) -> None:
        """Mark the initial sync as complete, which allows the disk tier to serve reads."""
        self.lasting.caught_up()

    # -- the HTTP API, together with the methods bound in `__init__` ------------------------------------------------

    async def caught_up(self) -> None:
        """Wait, up to a timeout, until a member has sent the known encoders after startup."""
        if not self.lasting.has_caught_up.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.lasting.has_caught_up.wait(), PATIENCE_S)

    def is_serving(self) -> tuple[bool, Mapping[str, str]]:
        """Return whether this node accepts requests, and the status of each component."""
        parts = status.parts(
            self.membership.all(), self.store, encoder=self._encoders.state, no_disk=self._machine.no_disk
        )
        return not self._is_leaving, {"node": "leaving" if self._is_leaving else "serving", **parts}

    def _doubt(self) -> Unanswered | None:
        """Return the reason why a miss is inconclusive if this node is starting or isolated, otherwise None."""
        if self._settings.is_cloud:  # it has no members
            return None
        contact, now = self.roster.contact, asyncio.get_running_loop().time()
        is_bootstrapping = now < self._meets_until and self.membership.size == 1 and bool(self.lasting.peers())
        if is_bootstrapping or not self.lasting.has_caught_up.is_set():
            return Unanswered(f"{self.name} has just started, and no other node has responded yet")
        if contact.is_offline(now):
            return Unanswered(f"{self.name} has no network", is_lasting=True)
        if contact.is_cut_off(now):
            return Unanswered(f"no other node responds to {self.name}", is_lasting=self.membership.size == 1)
        return None

    def cluster(self) -> dict[str, Any]:
        """Return the cluster status: this node, its view of all members, and the hash ring."""
        settings, addresses = self._settings, self._introduction.shown()
        me = status.member(
            self.id, self.name, addresses.http, addresses.peer, "alive",
            self.store.capacity_bytes, self.store.used_bytes, self.boot,
        )  # fmt: skip
        return status.cluster(
            me,
            self.membership.all(),
            self.ring(),
            self.versions,
            name=settings.cluster,
            is_secured=settings.is_secured,
            listens=settings.peer_listen,
            has_mdns=self._machine.discovery is not None,
        )

    async def members(self) -> list[dict[str, Any]]:
        """Return every member's status and activity counters, starting with this node."""
        rows = self.cluster()["members"]
        alive = [row["id"] for row in rows[1:] if self.peers.is_healthy(row["id"])]
        activities = {self.id: self.activity(), **await self._activities.of(alive)}
        return status.active(rows, activities)

    def activity(self) -> messages.Activity:
        """Return a summary of this node's counters since startup."""
        own = self.versions.registry.own
        return status.activity(self.stats, self.versions.registry.shown(own) if own else "", self._costs.encode_s(0))

    def counters(self) -> dict[str, Any]:
        """Return this node's counters and storage statistics."""
        connections = len(self.inbound.protocols) + self.roster.links.open
        prefetch = self._prefetching.counters()
        given_bytes = self.resizing.pressure.given_bytes
        return status.counters(
            self.stats,
            self.store,
            peer_connections=connections,
            prefetch=prefetch,
            given_bytes=given_bytes,
            encode_s=self._costs.encode_s(0),
        ) | {"tombstones": len(self.order.tombstones), "cloud_pending": len(self.order.outbox)}

    # -- shutdown -----------------------------------------------------------------------------------------------

    async def leave(self) -> None:
        """Shut down gracefully: hand over features that would be lost, notify the members and stop."""
        self._is_leaving = True
        await self.moving.close()
        if self._machine.discovery is not None:
            await self._machine.discovery.stop()
        loop = asyncio.get_running_loop()
        drain_until = loop.time() + OUTBOX_TIMEOUT_S
        others = {m.id: m.capacity_bytes for m in self.membership.in_ring() if self.roster.links.is_healthy(m.id)}
        if others:
            ring = Ring(others, self._settings.copies)
            handed = await hand_over(self.store, ring, self.peers, loop.time() + HANDOVER_TIMEOUT_S, loop.time)
            _log.info("handed %d features over", handed)
            await self.roster.leave()
        await self.store.demote_all(DEMOTE_TIMEOUT_S)
        if self._cloud_repair is not None:
            await self._cloud_repair.drain(drain_until - loop.time())
        await self.stop()

    async def stop(self) -> None:
        """Stop immediately without notifying the members, which see this as a crash."""
        self._is_leaving = True
        await self.moving.close()
        await self._prefetching.close()
        await self.lookup.close()
        if self._housekeeping is not None:
            self._housekeeping.cancel()
        tasks = [*self._tasks, *self._late]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.inbound.stop()
        if self._machine.discovery is not None:
            await self._machine.discovery.stop()
        if self._server is not None:
            self._server.close()
        await self.roster.close()
        await self._sender.close()
        self.inbound.close()
        self.programs.close()
        if self.sharing is not None:
            self.sharing.close()
        if self._machine.encoder is not None:
            await self._machine.encoder.close()
        self.store.report_uses()
        await self.store.close()
        await self.lasting.close()
