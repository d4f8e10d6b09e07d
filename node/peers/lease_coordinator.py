"""Acquires and grants encode leases across the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from ...common.tasks import Tasks
from .lease_watch import LeaseWatch
from .leases import Busy, Grant, Leases
from .peers import Reply

if TYPE_CHECKING:
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from .peer_selector import Neighbourhood

# Questions that wait for another node's encode, over all keys: a future each. Beyond, a node encodes for itself.
WAITING_MAX = 4096
# If a release does not arrive, the nodes that wait do so until the lease ends, and no longer.
RELEASE_TIMEOUT_S = 0.5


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
