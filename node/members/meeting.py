"""Dials strangers once: seeds, remembered peers, nodes announced by mDNS, and those that dialled this one.

After that, the members spread news of them, and find out without connections which are alive (`probing.py`).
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

# Redial after 0.1, 0.2, 0.4 … s: a node that is about to start is met within a second; one that is off costs little.
REDIAL_FIRST_S = 0.1
REDIAL_MAX_S = 30.0
GIVE_UP_AFTER_S = 3600.0
STRANGERS_MAX = 256
STRANGERS_AT_ONCE = 8
REMEMBERED_AT_ONCE = 4  # a limit of their own: a device that was moved remembers many that are not here
# A newcomer hears the announcements of all members. It calls a few at once, and the others in turn until one of them
# has sent it the list of members.
MEET_AT_ONCE = 2
MEET_GAP_S = 0.02
# All members hear the newcomer's announcement too. Each waits a random time before it calls: once one has met the
# newcomer, its rumor reaches 300 members in a second, so few call.
MEET_SPREAD_S = 0.1  # for each member
MEET_SPREAD_MAX_S = 30.0
SEED_CHECKED_S = 30.0

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Stranger:
    """An address where there may be a node that this one has not met."""

    sighting: Sighting
    is_seed: bool
    is_remembered: bool
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    met: NodeId = ""
    silence: str = ""
    """Why the last call failed, as the log has it; empty after a success."""
    timer: asyncio.TimerHandle | None = None
    """Runs until the first call is due; by then, other members have often spread news of the stranger."""
    task: asyncio.Task[None] | None = None

    def give_up(self) -> None:
        """Stop calling."""
        if self.timer is not None:
            self.timer.cancel()
        if self.task is not None:
            self.task.cancel()


class Meeting:
    """Every address where this node looks for others."""

    def __init__(
        self,
        membership: Membership,
        links: Links,
        rng: random.Random,
        on_met: Callable[[Link], Awaitable[object]],
    ) -> None:
        """`on_met` is called after the first handshake with a stranger."""
        self._membership = membership
        self._links = links
        self._rng = rng
        self._on_met = on_met
        self._strangers: dict[Address, _Stranger] = {}
        self._at_once = {False: asyncio.Semaphore(STRANGERS_AT_ONCE), True: asyncio.Semaphore(REMEMBERED_AT_ONCE)}
        self._is_closed = False

    def sighted(self, sighting: Sighting, *, is_seed: bool = False, is_remembered: bool = False) -> None:
        """Dial the node at `sighting`, unless it is a known member or there is no room for more strangers."""
        if self._is_closed or (not is_seed and self._is_known(sighting)):
            return
        stranger = self._strangers.get(sighting.address)
        if stranger is not None:
            stranger.wake.set()
            return
        if len(self._strangers) >= STRANGERS_MAX and not self._make_room():
            return
        stranger = _Stranger(sighting, is_seed, is_remembered)
        self._strangers[sighting.address] = stranger
        spread_s = 0.0 if is_seed else self._spread_s()
        if spread_s:
            loop = asyncio.get_running_loop()
            stranger.timer = loop.call_later(self._rng.uniform(0.0, spread_s), self._start, stranger)
        else:
            self._start(stranger)

    def look_again(self) -> None:
        """Call all strangers now: this device has come to another network."""
        for stranger in self._strangers.values():
            stranger.wake.set()

    def _start(self, stranger: _Stranger) -> None:
        stranger.timer = None
        if self._is_met(stranger):
            del self._strangers[stranger.sighting.address]
        else:
            stranger.task = asyncio.ensure_future(self._meet(stranger))

    def _is_known(self, sighting: Sighting) -> bool:
        """Whether `sighting` is of this node, or of a member in the ring."""
        if sighting.id == self._membership.me:
            return sighting.boot == self._membership.boot
        member = self._membership.get(sighting.id)
        if member is None or not member.is_in_ring:
            return False
        if not sighting.boot:
            return member.peer == sighting.address
        if member.boot != sighting.boot:
            return False
        self._membership.may_be_at(member, sighting.address)  # tried when it no longer answers where it was
        return True

    def _make_room(self) -> bool:
        """Give up the oldest stranger that is no seed; False if there is none."""
        given_up = next((stranger for stranger in self._strangers.values() if not stranger.is_seed), None)
        if given_up is None:
            return False
        given_up.give_up()
        del self._strangers[given_up.sighting.address]
        return True

    async def _meet(self, stranger: _Stranger) -> None:
        """Dial until a node answers; a seed's address is checked again for as long as this node runs."""
        loop = asyncio.get_running_loop()
        redial_s, began_at = REDIAL_FIRST_S, loop.time()
        try:
            while not self._is_closed and (stranger.is_seed or loop.time() - began_at < GIVE_UP_AFTER_S):
                async with self._at_once[stranger.is_remembered]:
                    is_met = self._is_met(stranger) or await self._dial(stranger)
                if is_met and not stranger.is_seed:
                    return
                if is_met:
                    redial_s = REDIAL_FIRST_S
                    await asyncio.sleep(SEED_CHECKED_S)
                    continue
                # A new sighting ends the wait, but not this first part, since anybody can fake sightings.
                await asyncio.sleep(REDIAL_FIRST_S)
                stranger.wake.clear()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(stranger.wake.wait(), redial_s * self._rng.uniform(0.8, 1.2))
                redial_s = min(2 * redial_s, REDIAL_MAX_S)
        finally:
            if self._strangers.get(stranger.sighting.address) is stranger:
                del self._strangers[stranger.sighting.address]

    def _spread_s(self) -> float:
        """How long to delay the call to a stranger at most: another member may spread news of it meanwhile."""
        if self._membership.in_ring_ids:
            return min(MEET_SPREAD_MAX_S, MEET_SPREAD_S * self._membership.size)
        return max(0, len(self._strangers) - MEET_AT_ONCE) * MEET_GAP_S

    def _is_met(self, stranger: _Stranger) -> bool:
        if stranger.met == self._membership.me:
            return self._membership.size > 1  # otherwise others may have the same name by now
        if stranger.met:
            member = self._membership.get(stranger.met)
            return member is not None and member.is_in_ring
        return not stranger.is_seed and self._is_known(stranger.sighting)

    async def _dial(self, stranger: _Stranger) -> bool:
        address = stranger.sighting.address
        try:
            link, is_new = await self._links.dial(address)
        except (OSError, TimeoutError, ValueError) as error:  # ValueError: an invalid host name
            reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
            if stranger.is_seed and reason != stranger.silence:  # once, not at each attempt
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
        """Dial the other addresses of a name that leads to this node, such as a service's of several containers."""
        with contextlib.suppress(OSError):
            for *_, at in await asyncio.get_running_loop().getaddrinfo(*seed, type=socket.SOCK_STREAM):
                if host_in(at) != own_host:
                    self.sighted(Sighting("", "", "", (host_in(at), seed[1])))

    async def close(self) -> None:
        """Stop dialling."""
        self._is_closed = True
        for stranger in self._strangers.values():
            stranger.give_up()
        tasks = [stranger.task for stranger in self._strangers.values() if stranger.task is not None]
        await asyncio.gather(*tasks, return_exceptions=True)
