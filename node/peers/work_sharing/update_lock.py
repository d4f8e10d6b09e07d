"""Lets one member at a time read, modify and write an entry, by holding a lease (`lease_table.py`).

Members that disagree on who is available can both hold the lock, so an update must also be a conditional put.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ....common.tasks import spawn
from ..inconclusive import InconclusiveMiss
from ..peers import LeaseBusy, LeaseGrant
from .lease_table import lock_name

if TYPE_CHECKING:
    from ...discovery.node_id import NodeId
    from ..peer_selector import PeerSelector
    from .lease_coordinator import LeaseCoordinator

# A holder renews its lease at this interval. The lease lasts three times as long, which is how long a hung or dead
# holder delays the others.
RENEWAL_S = 2.0
CLAIM_TIMEOUT_S = 2.0
# A waiter polls, because `Await` makes the owner watch the holder, and revoke its encode leases after any stall.
POLL_INTERVAL_INITIAL_S = 0.005
POLL_INTERVAL_MAX_S = 0.1
WAIT_S_MAX = 30.0
DELAY_S = 1.0  # An update takes milliseconds, whereas giving up on a hung owner or holder takes seconds.


@dataclass(slots=True)
class HeldLease:
    """A lease as its holder sees it. It expires no later than it does at its owner."""

    owner: NodeId
    expires_at: float
    now: Callable[[], float]
    was_delayed: bool
    """Whether an earlier holder or an owner may have hung, and may still complete an update when it resumes."""
    free_since: float = math.inf
    """Every earlier holder had finished by this time, so a read that began later has seen their updates."""

    @property
    def has_expired(self) -> bool:
        return self.now() >= self.expires_at


class UpdateLock:
    """Takes a lease from the first member on the ring that responds. The caller must exclude its own node's updates."""

    def __init__(self, leases: LeaseCoordinator, selector: PeerSelector, now: Callable[[], float]) -> None:
        self._leases = leases
        self._selector = selector
        self._now = now
        self._releases: dict[bytes, asyncio.Task[None]] = {}  # By lease. Each ends within `RELEASE_TIMEOUT_S`.

    def is_remote(self, key: bytes) -> bool:
        """Return whether `hold` would have to ask another member."""
        selector = self._selector
        return bool(selector.peers.peer_ids()) and self._choose_owner(lock_name(key), set()) != selector.me

    @asynccontextmanager
    async def hold(self, key: bytes) -> AsyncIterator[HeldLease]:
        """Keep the other members from updating `key` until the context exits or the lease expires.

        Raises `InconclusiveMiss` if other members hold the lock for `WAIT_S_MAX`.
        """
        name = lock_name(key)
        if (release := self._releases.get(name)) is not None:  # It could otherwise end the new lease.
            await asyncio.wait([release])
        lease = await self._acquire(name)
        renewal = spawn(self._renew(name, lease))
        try:
            yield lease
        finally:
            renewal.cancel()
            self._release(lease.owner, name)

    def _release(self, owner: NodeId, name: bytes) -> None:
        """End a lease without making the caller wait for its owner."""
        if owner == self._selector.me:
            self._leases.release(name, owner)
            return
        self._releases[name] = spawn(self._leases.give_back(owner, name))
        self._releases[name].add_done_callback(lambda _: self._releases.pop(name))

    async def _acquire(self, name: bytes) -> HeldLease:
        started = self._now()
        interval_s = POLL_INTERVAL_INITIAL_S
        silent: set[NodeId] = set()
        while (sent_at := self._now()) < started + WAIT_S_MAX:
            owner = self._choose_owner(name, silent)
            lease = await self._claim(owner, name)
            if lease is None:
                silent.add(owner)
            elif isinstance(lease, LeaseGrant) and lease.lease_s:  # A full table grants a lease of 0 s.
                free_since = math.inf if silent else self._now() - lease.idle_s  # A silent owner may have a holder.
                return HeldLease(owner, sent_at + lease.lease_s, self._now, sent_at - started >= DELAY_S, free_since)
            else:
                await asyncio.sleep(interval_s)
                interval_s = min(2 * interval_s, POLL_INTERVAL_MAX_S)
        raise InconclusiveMiss("another member is still updating the entry")

    def _choose_owner(self, name: bytes, silent: set[NodeId]) -> NodeId:
        selector = self._selector
        for node in selector.rings.ring().walk(name):
            if node == selector.me or (node not in silent and selector.is_available(node)):
                return node
        return selector.me

    async def _renew(self, name: bytes, lease: HeldLease) -> None:
        """Extend `lease` until it expires. After that, another member may have held it in between."""
        while not lease.has_expired:
            await asyncio.sleep(RENEWAL_S)
            sent_at = self._now()
            renewed = await self._claim(lease.owner, name)
            if isinstance(renewed, LeaseBusy):
                lease.expires_at = sent_at
            elif renewed is not None and not lease.has_expired:
                lease.expires_at = sent_at + renewed.lease_s

    async def _claim(self, owner: NodeId, name: bytes) -> LeaseGrant | LeaseBusy | None:
        reply = await self._leases.acquire(owner, name, RENEWAL_S, CLAIM_TIMEOUT_S)
        return None if reply is None else reply.lease
