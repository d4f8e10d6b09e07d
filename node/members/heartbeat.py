"""Runs SWIM probing and gossip on one datagram socket and one timer. `prober.py` and `gossip.py` hold the logic."""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from ...common.tasks import Tasks
from ...protocol import datagrams, messages
from ...protocol.datagrams import Here, Probe
from ...protocol.errors import RemoteProtocolError
from ...protocol.readers import understandable
from .probing import PERIOD_S, Action, Call, Compare, Prober, Send, Timed

if TYPE_CHECKING:
    from ...common.network.base import Address, Datagrams, Network
    from ...common.network.link import Link
    from ...common.stats import Stats
    from ..store.tiers import Tiers
    from .contact import Contact
    from .directory_sync import Following
    from .gossip import Gossip, Heard
    from .links import Links
    from .membership import Member, Membership
    from .ring import NodeId
    from .rumors import Rumors
    from .write_sync import WriteSync

# While rumors are queued, they are also sent to a few random members between probes. These are memberlist's defaults.
NEWS_S = 0.2
NEWS_TO = 3
CALLS_MAX = 16
EXCHANGES_MAX = 4
EXCHANGE_TIMEOUT_S = 2.0
COMPLAIN_EVERY_S = 60.0

_WITH_NEWS = (Probe, Here)

_log = logging.getLogger(__name__)


class Heartbeat:
    """Performs the I/O of the membership protocol: probes, gossip, TCP fallback pings and push/pull."""

    def __init__(
        self,
        *,
        membership: Membership,
        contact: Contact,
        gossip: Gossip,
        sync: WriteSync,
        following: Following,
        rumors: Rumors,
        links: Links,
        stats: Stats,
        rng: random.Random,
        store: Tiers,
        on_heard: Callable[[Heard], None],
        on_change: Callable[[list[Member]], None],
        on_timed: Callable[[NodeId, float], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._membership = membership
        self._contact = contact
        self._gossip = gossip
        self._sync = sync
        self._following = following
        self._rumors = rumors
        self._links = links
        self._stats = stats
        self._rng = rng
        self._store = store
        self._on_heard = on_heard
        self._on_change = on_change
        self._on_timed = on_timed
        self._prober = Prober(membership, self._loop.time(), rng)
        self._datagrams: Datagrams | None = None
        self._timer: asyncio.TimerHandle | asyncio.Handle | None = None
        self._timer_at = math.inf
        self._probe_at = math.inf
        self._news_at = math.inf
        self._complain_at = 0.0
        self._tasks: Tasks[None] = Tasks()
        self._calls: set[NodeId] = set()
        self._exchanges: set[NodeId] = set()

    @property
    def health(self) -> int:
        """Lifeguard's local health multiplier, where 0 is healthy."""
        return self._prober.health

    async def start(self, network: Network, address: Address) -> None:
        """Bind the datagram socket to `address` and start probing. Raises `OSError` if the port is in use."""
        assert self._datagrams is None
        self._datagrams = await network.datagrams(self._receive, address)
        self._schedule()

    def close(self) -> None:
        """Close the socket and cancel the timer and all background tasks."""
        if self._timer is not None:
            self._timer.cancel()
        if self._datagrams is not None:
            self._datagrams.close()
            self._datagrams = None
        self._tasks.cancel()

    # Timer

    def spread(self) -> None:
        """Start gossiping the queued rumors without waiting for the next probe."""
        if self._news_at == math.inf:
            self._news_at = self._loop.time()
            self._schedule()

    def _schedule(self, not_before: float = 0.0) -> None:
        """Arm the timer for the next probe or gossip deadline, but no earlier than `not_before`."""
        if self._datagrams is None:
            return
        self._probe_at = self._prober.deadline()
        deadline = max(min(self._probe_at, self._news_at), not_before)
        if deadline == self._timer_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at = self._loop.call_at(deadline, self._tick), deadline

    def _tick(self) -> None:
        """Run one protocol round and rearm the timer, even if the round raises."""
        now = self._loop.time()
        self._timer, self._timer_at = None, math.inf
        try:
            self._round(now)
        except Exception:
            if now >= self._complain_at:
                self._complain_at = now + COMPLAIN_EVERY_S
                _log.exception("a probe and gossip round failed; retrying in the next round")
            self._schedule(not_before=now + PERIOD_S)
        else:
            self._schedule()

    def _round(self, now: float) -> None:
        """Send the probes and gossip that are due, and process expired timeouts."""
        if now >= self._probe_at:
            actions, changed = self._prober.tick(now, self._gossip.digest())
            try:
                self._do(actions)
                for node in self._following.to_ask():
                    self._do(self._prober.ask(now, node, self._gossip.digest()))
            finally:
                self._changed(changed)
        if now >= self._news_at:
            self._news_at = now + NEWS_S
            self._send_news()
        if not len(self._rumors):
            self._news_at = math.inf
        elif self._news_at == math.inf:
            self._news_at = now + NEWS_S

    def _send_news(self) -> None:
        """Send the queued rumors to up to `GOSSIP_FANOUT` random members."""
        ids = self._membership.in_ring_ids
        for node in self._rng.sample(ids, min(NEWS_TO, len(ids))):
            member = self._membership.get(node)
            if member is not None and len(self._rumors):
                self._send(Send(member.peer, datagrams.News(), node))

    def goodbye(self) -> None:
        """Notify every member that this node is leaving. No other datagram is sent to all members."""
        rumor = self._membership.leave()
        for node in self._membership.in_ring_ids:
            member = self._membership.get(node)
            if member is not None and self._datagrams is not None:
                self._datagrams.send(datagrams.encode_datagram(datagrams.News(), [rumor]), member.peer)

    # Datagrams

    def _receive(self, data: bytes, address: Address) -> None:
        """Decode a datagram, merge its piggybacked updates and pass its message to the prober."""
        now = self._loop.time()
        try:
            message, rumors, update = datagrams.decode_datagram(data)
            if rumors and (result := self._gossip.hear_encoded(now, rumors)) is not None:
                self._on_heard(result)
            if update is not None:
                self._heard_news(message, update)
        except RemoteProtocolError as error:
            self._stats.protocol_errors += 1
            _log.debug("invalid datagram from %s:%d: %s", *address, error)
            return
        self._contact.heard(now)
        is_probe = isinstance(message, Probe)
        used_bytes = self._store.used_bytes if is_probe else 0
        self._do(self._prober.received(now, address, message, self._gossip.digest(), used_bytes))
        if len(self._rumors):
            self.spread()
        if rumors or not is_probe:  # Acknowledging a probe changes no deadline.
            self._schedule()

    def _send(self, send: Send) -> None:
        """Send a datagram with piggybacked rumors. Probes and acks also carry a key list update."""
        if self._datagrams is not None:
            message, update = send.said, None
            if send.to is not None and isinstance(message, _WITH_NEWS):
                update = self._following.news_for(send.to)
            rumors = self._gossip.beside(message, send.to, update)
            self._datagrams.send(datagrams.encode_datagram(message, rumors, update), send.address)

    def _heard_news(self, said: datagrams.Said, news: datagrams.ListNews) -> None:
        """Pass the key list update on a probe or ack to `DirectorySync`, if its sender can be identified."""
        if isinstance(said, Probe) and said.target == self._membership.me:
            self._following.heard(said.sender, news, is_answer=False)
        elif isinstance(said, Here) and (node := self._prober.asked(said.number)) is not None:
            self._following.heard(node, news, is_answer=True)

    def _do(self, actions: Iterable[Action]) -> None:
        """Perform the I/O actions that the prober returned."""
        for action in actions:
            match action:
                case Send():
                    self._send(action)
                case Timed():
                    self._on_timed(action.node, action.round_trip_s)
                case Call() if action.node not in self._calls and len(self._calls) < CALLS_MAX:
                    self._calls.add(action.node)
                    self._tasks.start(self._call(action))
                case Compare():
                    self._compare(action)

    def _changed(self, changed: list[Member]) -> None:
        """Call `on_change` if any members changed."""
        if changed:
            self._on_change(changed)

    # TCP

    def lost(self, node: NodeId) -> None:
        """Probe `node` immediately, because a lost connection suggests that it has failed."""
        self._do(self._prober.hurry(self._loop.time(), node, self._gossip.digest()))
        self._schedule()

    def seek(self) -> None:
        """Probe dead members immediately. Call this when the device rejoins a network."""
        self._do(self._prober.seek(self._loop.time(), self._gossip.digest()))
        self._schedule()

    async def _call(self, call: Call) -> None:
        """Ping a member over TCP and report the outcome to the prober and the isolation detector."""
        try:
            digest = await self._links.call(call.node, PERIOD_S)
        finally:
            self._calls.discard(call.node)
        now = self._loop.time()
        if digest is False:
            self._contact.refused(call.node)
        elif digest is not None:
            self._contact.heard(now)
        if isinstance(digest, bytes):
            if self._gossip.may_differ_in_writes(digest):
                self._sync.mark_differing(call.node)
            self._following.called(call.node)
            self._do(self._prober.answered(now, call.number, self._gossip.digest()))
        elif digest is False:
            self._changed(self._prober.refused(now, call.number))
        if len(self._rumors):
            self.spread()
        self._schedule()

    def _compare(self, compare: Compare) -> None:
        """Handle a digest mismatch by starting a tombstone sync or a push/pull, if one is due."""
        if self._gossip.may_differ_in_writes(compare.their_digest):
            self._sync.mark_differing(compare.node)
        is_differing = compare.their_digest != b""
        now = self._loop.time()
        if is_differing and not self._gossip.is_worth_an_exchange(now, compare.node, compare.their_digest):
            return
        if compare.node in self._exchanges or len(self._exchanges) >= EXCHANGES_MAX:
            return
        self._exchanges.add(compare.node)
        self._tasks.start(self._exchange_with(compare))

    async def _exchange_with(self, compare: Compare) -> None:
        """Connect to the peer named in `action`, run a push/pull and record its completion."""
        try:
            link = await self._links.at(compare.node, compare.address, EXCHANGE_TIMEOUT_S)
            if link is not None and await self.exchange(link):
                self._gossip.exchanged(compare.node, compare.their_digest)
        finally:
            self._exchanges.discard(compare.node)

    async def exchange(self, link: Link) -> bool:
        """Exchange the full cluster state over `link`, and return whether every step succeeded."""
        # Pull tombstones first, because a node may start serving from disk once it has the full state.
        if not await self._sync.pull(link):
            return False
        response = await link.ask(messages.GetState(), EXCHANGE_TIMEOUT_S)
        if response is None or not isinstance(response.answer, messages.State):
            return False
        try:
            self._on_heard(self._gossip.merge(self._loop.time(), response.answer))
        except RemoteProtocolError as error:
            self._links.offended(link, error)
            return False
        local_state = understandable(self._gossip.state(response.answer), link.hello)
        return await link.ask(local_state, EXCHANGE_TIMEOUT_S) is not None
