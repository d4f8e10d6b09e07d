"""One encode per cluster: `Leases` decides which node may encode a missing key, and `LeaseDesk` has the others wait.

The owner of a key grants one node a lease to encode it (Gray and Cheriton, "Leases", SOSP 1989). It tells other nodes
that want the same features when to expect them; these wait, or encode themselves where waiting costs more. A lease
saves work, and no answer depends on it. So it needs no agreement: if two nodes both believe that they own a key, they
grant two leases, and the key is encoded twice.

A lease ends when the features come, when its holder gives it back, when the holder's connection is lost or it stops
answering (`lease_watch.py`), and when its time is up. No timer runs: the next node that claims the key after that gets
a new lease.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...common.tasks import Tasks
from .lease_watch import LeaseWatch
from .peers import Reply

if TYPE_CHECKING:
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from .peers import Neighbourhood


# A lease lasts this many times the encode time that its holder expects; after that, the holder is taken for lost.
LEASE_FACTOR = 2.0
LEASE_S_MIN = 0.05
LEASE_S_MAX = 30.0
LEASES_MAX = 4096
# Questions that wait for another node's encode, over all keys: a future each. Beyond, a node encodes for itself.
WAITING_MAX = 4096
# If a release does not arrive, the nodes that wait do so until the lease ends, and no longer.
RELEASE_TIMEOUT_S = 0.5


@dataclass(frozen=True, slots=True)
class Grant:
    """The asking node may encode the key; no other node gets the lease for `lease_s`."""

    lease_s: float


@dataclass(frozen=True, slots=True)
class Busy:
    """Another node is encoding the key, and should be done in `expected_s`."""

    expected_s: float


@dataclass(frozen=True, slots=True)
class _Lease:
    holder: NodeId
    expected_at: float
    until: float


class Leases:
    """The leases that this node has granted, as the owner of keys. Pure."""

    def __init__(self) -> None:
        self._leases: dict[bytes, _Lease] = {}

    def __len__(self) -> int:
        return len(self._leases)

    def claim(self, now: float, key: bytes, claimant: NodeId, encode_s: float) -> Grant | Busy:
        """Grant `claimant`, which would take `encode_s`, the lease to make `key`, unless another node has it."""
        if (leased := self.held(now, key)) is not None and self._leases[key].holder != claimant:
            return leased
        lease_s = min(max(LEASE_FACTOR * encode_s, LEASE_S_MIN), LEASE_S_MAX)
        self._leases.pop(key, None)
        if len(self._leases) >= LEASES_MAX and not self._make_room(now):
            return Grant(0.0)  # not recorded: at worst the key is encoded twice
        self._leases[key] = _Lease(claimant, now + min(encode_s, lease_s), now + lease_s)
        return Grant(lease_s)

    def held(self, now: float, key: bytes) -> Busy | None:
        """When the encode of `key` should be done; None when no node has the lease.

        A holder that is late by x is expected to take x more.
        """
        lease = self._leases.get(key)
        if lease is None or now >= lease.until:
            return None
        return Busy(min(abs(lease.expected_at - now), lease.until - now))

    def holder(self, key: bytes) -> NodeId | None:
        """The node that has the lease to make `key`."""
        lease = self._leases.get(key)
        return None if lease is None else lease.holder

    def made(self, key: bytes) -> bool:
        """End the lease of `key`, whose features have come; whether there was one."""
        return self._leases.pop(key, None) is not None

    def release(self, key: bytes, holder: NodeId) -> bool:
        """End the lease of `holder`, which will not make `key` after all; whether it had the lease."""
        if (lease := self._leases.get(key)) is None or lease.holder != holder:
            return False
        del self._leases[key]
        return True

    def gone(self, holder: NodeId) -> list[bytes]:
        """End all leases of `holder`, which cannot be reached any more; returns their keys."""
        freed = [key for key, lease in self._leases.items() if lease.holder == holder]
        for key in freed:
            del self._leases[key]
        return freed

    def _make_room(self, now: float) -> bool:
        """Drop the leases that have run out; whether there is room now."""
        for key in [key for key, lease in self._leases.items() if now >= lease.until]:
            del self._leases[key]
        return len(self._leases) < LEASES_MAX


class LeaseDesk:
    """Both sides of a lease: grants it as a key's owner, and asks other owners for it.

    The owner answers the nodes that wait for an encode when its features come, or when no node is making them any more.
    """

    def __init__(
        self,
        neighbourhood: Neighbourhood,
        *,
        held: Callable[[bytes], Payload | None],
        now: Callable[[], float],
    ) -> None:
        """`held` reads a payload from this node's memory, without counting a use."""
        self._neighbourhood = neighbourhood
        self._held = held
        self._now = now
        self._leases = Leases()
        self._watch = LeaseWatch(neighbourhood)
        self._waiting: dict[bytes, list[asyncio.Future[None]]] = {}
        self._waiting_count = 0
        self._releasing: Tasks[None] = Tasks()

    # -- as the owner -------------------------------------------------------------------------------------------

    def claim(self, key: bytes, claimant: NodeId, encode_s: float) -> Grant | Busy:
        """Grant `claimant`, which could make `key` in `encode_s`, the lease for it, unless another node has that."""
        return self._leases.claim(self._now(), key, claimant, encode_s)

    def is_leased(self, key: bytes) -> bool:
        """Whether a node holds a lease from here to make `key`."""
        return self._leases.held(self._now(), key) is not None

    async def wait(self, key: bytes, timeout_s: float) -> None:
        """Wait until the features of `key` are here, no node is making them any more, or `timeout_s` has passed."""
        holder = self._leases.holder(key)
        if self._leases.held(self._now(), key) is None or holder is None or self._waiting_count >= WAITING_MAX:
            return
        made: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(key, []).append(made)
        self._waiting_count += 1
        try:
            with self._watched(holder, key, lambda: self.gone(holder)):
                await asyncio.wait({made}, timeout=timeout_s)
        finally:
            self._waiting_count -= 1
            waiting = self._waiting.get(key, [])
            if made in waiting:
                waiting.remove(made)
                if not waiting:
                    del self._waiting[key]

    def _watched(self, node: NodeId, key: bytes, on_silent: Callable[[], None]) -> AbstractContextManager[None]:
        return nullcontext() if node == self._neighbourhood.me else self._watch.on(node, key, on_silent)

    def made(self, key: bytes) -> None:
        """The features of `key` are here: end the lease and answer the nodes that wait."""
        if self._leases.made(key):
            self._wake(key)

    def release(self, key: bytes, holder: NodeId) -> bool:
        """`holder` will not make `key` after all; whether it had the lease."""
        if not self._leases.release(key, holder):
            return False
        self._wake(key)
        return True

    def gone(self, holder: NodeId) -> None:
        """`holder` cannot be reached any more: end its leases."""
        for key in self._leases.gone(holder):
            self._wake(key)

    def _wake(self, key: bytes) -> None:
        for made in self._waiting.pop(key, []):
            if not made.done():
                made.set_result(None)

    # -- as anybody ---------------------------------------------------------------------------------------------

    async def ask(self, owner: NodeId, key: bytes, encode_s: float, timeout_s: float) -> Reply | None:
        """Ask `owner` for the features of `key`, or for the lease to make them."""
        if owner == self._neighbourhood.me:
            return Reply(None, self.claim(key, owner, encode_s))
        return await self._neighbourhood.claim(owner, key, encode_s, timeout_s)

    async def wait_at(
        self, owner: NodeId, key: bytes, timeout_s: float, on_silent: Callable[[], None]
    ) -> Payload | None:
        """The features of `key` that another node is making, from their owner; None when they do not come in time.

        Calls `on_silent` when the owner seems to be gone; it may still answer.
        """
        if owner == self._neighbourhood.me:
            await self.wait(key, timeout_s)
            return self._held(key)
        # Not timed: the wait says nothing about how fast the owner is.
        with self._watched(owner, key, on_silent):
            reply = await self._neighbourhood.peers.wait_for(owner, key, timeout_s)
        return reply.payload if reply is not None else None

    def give_back(self, owner: NodeId, key: bytes) -> None:
        """Give this node's lease back to `owner`: it will not encode `key` after all."""
        if owner == self._neighbourhood.me:
            self.release(key, owner)
            return
        self._releasing.start(self._neighbourhood.peers.release(owner, key, RELEASE_TIMEOUT_S))
