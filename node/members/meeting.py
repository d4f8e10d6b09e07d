"""Makes first contact with seeds, saved peers, nodes discovered by mDNS and nodes that dialed this one.

After the first handshake, gossip spreads the new member and datagram probes track its liveness (`prober.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...common.discovery.sightings import Sighting
from ...common.network.base import shown
from ...common.network.sockets import host_in

if TYPE_CHECKING:
    from ...common.network.base import Address
    from ...common.network.link import Link
    from .links import Links
    from .membership import Membership
    from .ring import NodeId

# With exponential backoff, a node that is just starting is reached within a second, and one that is off costs little.
REDIAL_FIRST_S = 0.1
REDIAL_MAX_S = 30.0
GIVE_UP_AFTER_S = 3600.0
STRANGERS_MAX = 256
STRANGERS_AT_ONCE = 8
REMEMBERED_AT_ONCE = 4  # A separate limit, because a relocated device has many unreachable saved peers.
# A new node discovers all members at the same time. It dials a few immediately and staggers the rest until one of them
# has sent the member list.
MEET_AT_ONCE = 2
MEET_GAP_S = 0.02
# All members also discover the new node, so each waits a random time before dialing. Few end up dialing, because the
# rumor from the first handshake reaches 300 members in a second.
MEET_SPREAD_S = 0.1
MEET_SPREAD_MAX_S = 30.0
SEED_CHECKED_S = 30.0

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Stranger:
    """The dialing state of one candidate address."""

    sighting: Sighting
    is_seed: bool
    is_remembered: bool
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    met: NodeId = ""
    silence: str = ""
    """The reason for the last failed dial, or an empty string after a success."""
    timer: asyncio.TimerHandle | None = None
    """Delays the first dial, which gossip often makes unnecessary in the meantime."""
    task: asyncio.Task[None] | None = None

    def give_up(self) -> None:
        """Cancel the scheduled or running dial."""
        if self.timer is not None:
            self.timer.cancel()
        if self.task is not None:
            self.task.cancel()


class Meeting:
    """Dials candidate addresses, with backoff, until the nodes behind them are members."""

    def __init__(
        self,
        membership: Membership,
        links: Links,
        rng: random.Random,
        on_met: Callable[[Link], Awaitable[object]],
    ) -> None:
        """Create a bootstrapper that awaits `on_connected` after the first handshake with each candidate."""
        self._membership = membership
        self._links = links
        self._rng = rng
        self._on_met = on_met
        self._strangers: dict[Address, _Stranger] = {}
        self._at_once = {False: asyncio.Semaphore(STRANGERS_AT_ONCE), True: asyncio.Semaphore(REMEMBERED_AT_ONCE)}
        self._is_closed = False

    def sighted(self, sighting: Sighting, *, is_seed: bool = False, is_remembered: bool = False) -> None:
        """Schedule a dial to `candidate`, unless it is a known member or the target table is full of seeds."""
        if self._is_closed or (not is_seed and self._is_known(sighting)):
            return
        target = self._strangers.get(sighting.address)
        if target is not None:
            target.wake.set()
            return
        if len(self._strangers) >= STRANGERS_MAX and not self._make_room():
            return
        target = _Stranger(sighting, is_seed, is_remembered)
        self._strangers[sighting.address] = target
        jitter_s = 0.0 if is_seed else self._spread_s()
        if jitter_s:
            loop = asyncio.get_running_loop()
            target.timer = loop.call_later(self._rng.uniform(0.0, jitter_s), self._start, target)
        else:
            self._start(target)

    def look_again(self) -> None:
        """Redial all targets without waiting for their backoff. Call this after a network change."""
        for target in self._strangers.values():
            target.wake.set()

    def _start(self, stranger: _Stranger) -> None:
        """Start dialing `target`, or drop it if it has joined in the meantime."""
        stranger.timer = None
        if self._is_met(stranger):
            del self._strangers[stranger.sighting.address]
        else:
            stranger.task = asyncio.ensure_future(self._meet(stranger))

    def _is_known(self, sighting: Sighting) -> bool:
        """Return whether `candidate` is this node or a member in the ring, and record a member's alternate address."""
        if sighting.id == self._membership.me:
            return sighting.boot == self._membership.boot
        member = self._membership.get(sighting.id)
        if member is None or not member.is_in_ring:
            return False
        if not sighting.boot:
            return member.peer == sighting.address
        if member.boot != sighting.boot:
            return False
        self._membership.may_be_at(member, sighting.address)  # This is tried if the current address fails.
        return True

    def _make_room(self) -> bool:
        """Evict the oldest target that is not a seed, and return whether there was one."""
        oldest = next((target for target in self._strangers.values() if not target.is_seed), None)
        if oldest is None:
            return False
        oldest.give_up()
        del self._strangers[oldest.sighting.address]
        return True

    async def _meet(self, stranger: _Stranger) -> None:
        """Dial `target` with backoff until it responds or `GIVE_UP_AFTER_S` passes.

        Seeds are rechecked indefinitely.
        """
        loop = asyncio.get_running_loop()
        redial_s, started_at = REDIAL_FIRST_S, loop.time()
        try:
            while not self._is_closed and (stranger.is_seed or loop.time() - started_at < GIVE_UP_AFTER_S):
                async with self._at_once[stranger.is_remembered]:
                    has_joined = self._is_met(stranger) or await self._dial(stranger)
                if has_joined and not stranger.is_seed:
                    return
                if has_joined:
                    redial_s = REDIAL_FIRST_S
                    await asyncio.sleep(SEED_CHECKED_S)
                    continue
                # Rediscovery cuts the backoff short, but not this minimum delay, because announcements can be forged.
                await asyncio.sleep(REDIAL_FIRST_S)
                stranger.wake.clear()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(stranger.wake.wait(), redial_s * self._rng.uniform(0.8, 1.2))
                redial_s = min(2 * redial_s, REDIAL_MAX_S)
        finally:
            if self._strangers.get(stranger.sighting.address) is stranger:
                del self._strangers[stranger.sighting.address]

    def _spread_s(self) -> float:
        """Return the maximum random delay before a first dial, during which gossip may make the dial unnecessary."""
        if self._membership.in_ring_ids:
            return min(MEET_SPREAD_MAX_S, MEET_SPREAD_S * self._membership.size)
        return max(0, len(self._strangers) - MEET_AT_ONCE) * MEET_GAP_S

    def _is_met(self, stranger: _Stranger) -> bool:
        """Return whether the node at `target` is already in the cluster, so that it need not be dialed."""
        if stranger.met == self._membership.me:
            return self._membership.size > 1  # While alone, retry: the name may now resolve to other nodes too.
        if stranger.met:
            member = self._membership.get(stranger.met)
            return member is not None and member.is_in_ring
        return not stranger.is_seed and self._is_known(stranger.sighting)

    async def _dial(self, stranger: _Stranger) -> bool:
        """Dial `target` once and return whether the handshake succeeded."""
        address = stranger.sighting.address
        try:
            link, is_new = await self._links.dial(address)
        except (OSError, TimeoutError, ValueError) as error:  # An invalid host name raises ValueError.
            reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
            if stranger.is_seed and reason != stranger.silence:  # Log only when the reason changes.
                _log.info("no node at %s: %s", shown(address), reason)
            stranger.silence = reason
            return False
        stranger.met, stranger.silence = link.hello.id, ""
        if is_new:
            await self._on_met(link)
        elif stranger.met == self._membership.me and stranger.is_seed:
            await self._look_beside(address, link.address[0])
        return True

    async def _look_beside(self, seed: Address, own_host: str) -> None:
        """Dial the other addresses of a seed name that resolved to this node, such as a multi-container service."""
        with contextlib.suppress(OSError):
            for *_, sockaddr in await asyncio.get_running_loop().getaddrinfo(*seed, type=socket.SOCK_STREAM):
                if host_in(sockaddr) != own_host:
                    self.sighted(Sighting("", "", "", (host_in(sockaddr), seed[1])))

    async def close(self) -> None:
        """Cancel all dials and wait for them to finish."""
        self._is_closed = True
        for target in self._strangers.values():
            target.give_up()
        tasks = [target.task for target in self._strangers.values() if target.task is not None]
        await asyncio.gather(*tasks, return_exceptions=True)
