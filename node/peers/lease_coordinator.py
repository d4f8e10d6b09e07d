"""Cluster-wide single-flight for encodes, built on the leases in `lease_table.py`.

A key's owner lets one node encode it and notifies the others of the expected completion time. They wait, or encode the
image themselves if that is cheaper. A lease ends when the features arrive, when it expires, or when its holder releases
it, disconnects or stops responding (`lease_watchdog.py`).
"""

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

# Limits the requests waiting for another node's encode, across all keys. Each holds a future. Further requests encode
# locally.
WAITING_MAX = 4096
# If a release is lost, waiters are delayed only until the lease expires.
RELEASE_TIMEOUT_S = 0.5


class LeaseDesk:
    """Grants encode leases for the keys that this node owns, and acquires leases from other owners.

    The owner wakes the waiting requests when the features arrive or the lease is given up.
    """

    def __init__(
        self,
        neighbourhood: Neighbourhood,
        *,
        held: Callable[[bytes], Payload | None],
        now: Callable[[], float],
    ) -> None:
        """Create the coordinator. `peek` reads a payload from local memory without recording an access."""
        self._neighbourhood = neighbourhood
        self._held = held
        self._now = now
        self._leases = Leases()
        self._watch = LeaseWatch(neighbourhood)
        self._waiting: dict[bytes, list[asyncio.Future[None]]] = {}
        self._waiting_count = 0
        self._releasing: Tasks[None] = Tasks()

    # Owner side

    def claim(self, key: bytes, claimant: NodeId, encode_s: float) -> Grant | Busy:
        """Grant the lease for `key` to `claimant`, which expects to take `encode_s`, or return `LeaseBusy`."""
        return self._leases.claim(self._now(), key, claimant, encode_s)

    def is_leased(self, key: bytes) -> bool:
        """Return whether this node has granted an unexpired lease for `key`."""
        return self._leases.held(self._now(), key) is not None

    async def wait(self, key: bytes, timeout_s: float) -> None:
        """Wait until the features of `key` arrive, its lease is given up or `timeout_s` passes."""
        holder = self._leases.holder(key)
        if self._leases.held(self._now(), key) is None or holder is None or self._waiting_count >= WAITING_MAX:
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(key, []).append(waiter)
        self._waiting_count += 1
        try:
            with self._watched(holder, key, lambda: self.gone(holder)):
                await asyncio.wait({waiter}, timeout=timeout_s)
        finally:
            self._waiting_count -= 1
            waiting = self._waiting.get(key, [])
            if waiter in waiting:
                waiting.remove(waiter)
                if not waiting:
                    del self._waiting[key]

    def _watched(self, node: NodeId, key: bytes, on_silent: Callable[[], None]) -> AbstractContextManager[None]:
        """Return a context manager that calls `on_unresponsive` if `node` is a peer and stops responding."""
        return nullcontext() if node == self._neighbourhood.me else self._watch.on(node, key, on_silent)

    def made(self, key: bytes) -> None:
        """End the lease for `key` because its features have arrived, and wake the waiters."""
        if self._leases.made(key):
            self._wake(key)

    def release(self, key: bytes, holder: NodeId) -> bool:
        """Release the lease of `holder` on `key` and wake the waiters. Return whether `holder` had the lease."""
        if not self._leases.release(key, holder):
            return False
        self._wake(key)
        return True

    def gone(self, holder: NodeId) -> None:
        """Revoke all leases of an unreachable `holder` and wake their waiters."""
        for key in self._leases.gone(holder):
            self._wake(key)

    def _wake(self, key: bytes) -> None:
        """Wake all requests that are waiting for `key`."""
        for waiter in self._waiting.pop(key, []):
            if not waiter.done():
                waiter.set_result(None)

    # Requester side

    async def ask(self, owner: NodeId, key: bytes, encode_s: float, timeout_s: float) -> Reply | None:
        """Request the features of `key` from `owner`, or on a miss the lease to encode them.

        Returns None on failure.
        """
        if owner == self._neighbourhood.me:
            return Reply(None, self.claim(key, owner, encode_s))
        return await self._neighbourhood.claim(owner, key, encode_s, timeout_s)

    async def wait_at(
        self, owner: NodeId, key: bytes, timeout_s: float, on_silent: Callable[[], None]
    ) -> Payload | None:
        """Wait for another node's encode of `key` and return the payload from `owner`, or None if it does not arrive.

        `on_unresponsive` is called if the owner appears to have failed, although it may still respond afterward.
        """
        if owner == self._neighbourhood.me:
            await self.wait(key, timeout_s)
            return self._held(key)
        # Bypass the cost model, because this wait does not reflect the owner's latency.
        with self._watched(owner, key, on_silent):
            reply = await self._neighbourhood.peers.wait_for(owner, key, timeout_s)
        return reply.payload if reply is not None else None

    def give_back(self, owner: NodeId, key: bytes) -> None:
        """Release this node's lease on `key` without encoding it. A remote `owner` is notified in the background."""
        if owner == self._neighbourhood.me:
            self.release(key, owner)
            return
        self._releasing.start(self._neighbourhood.peers.release(owner, key, RELEASE_TIMEOUT_S))
