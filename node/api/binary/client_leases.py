"""Lends the cluster's leases to clients that compute features themselves.

A key's owner grants its lease to a node (`lease_coordinator.py`), so this node also records which of its clients
has it. A lease ends when the client's fill arrives, when it expires, or when the client releases it or disconnects.
If the owner does not respond in time, this node grants the lease itself, so that its own clients still take turns.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from ....common.tasks import spawn
from ....compat import aio
from ....protocol import messages
from ....protocol.errors import EdgeCacheError
from ....protocol.keys import check_names
from ....protocol.messages import ClaimOutcome
from ...peers.deadline import peer_wait_s
from ...peers.peers import REQUEST_TIMEOUT_MIN_S, LeaseBusy
from ...peers.work_sharing.lease_table import LeaseTable
from ...peers.work_sharing.lease_wait import is_duplicate_faster
from .response import DECLINED, PeerResponse

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from ....protocol.payload import Payload
    from ...discovery.node_id import NodeId
    from ...peers.peer_selector import PeerSelector
    from ...peers.peers import Reply
    from ...peers.work_sharing.lease_coordinator import LeaseCoordinator
    from ...tiers.tiered_store import TieredStore
    from ...validity.admission import ValidityChecker
    from ...writes.local_writer import LocalWriter

# The number of concurrent requests to owners for one claim.
CONCURRENT_REQUESTS: Final = 32
# Owners have this share of the client's compute time to respond, within these limits, unless
# `ClientClaim.model_ms` leaves them less.
CLAIM_FRACTION: Final = 0.1
CLAIM_TIMEOUT_MIN_S: Final = 0.05
CLAIM_TIMEOUT_MAX_S: Final = 0.25


class ClientLeases:
    """Handles `ClientClaim`."""

    def __init__(
        self,
        *,
        leases: LeaseCoordinator,
        selector: PeerSelector,
        store: TieredStore,
        writer: LocalWriter,
        validity: ValidityChecker,
        now: Callable[[], float],
    ) -> None:
        self._leases = leases
        self._selector = selector
        self._store = store
        self._writer = writer
        self._validity = validity
        self._now = now
        self._holders = LeaseTable()  # Its holders are client IDs. A record may outlive the lease that it stands for.

    async def respond(self, request: messages.ClientClaim, client: str) -> PeerResponse:
        """Claim or release the request's keys for `client`, and wait if it asks to and has nothing to compute."""
        try:
            check_names(request.encoder, request.version)
            encoder = self._validity.versions.resolver.resolve(request.encoder, request.version, declare=True)
        except EdgeCacheError:
            return DECLINED
        keys = [digest + encoder.digest for digest in request.digests]
        if request.release:
            for key in keys:
                if self._holders.release(self._now(), key, client):
                    self._abandon(key)
            return PeerResponse(messages.ClientClaimed([]))
        compute_s = request.compute_ms / 1000
        timeout_s = min(max(CLAIM_FRACTION * compute_s, CLAIM_TIMEOUT_MIN_S), CLAIM_TIMEOUT_MAX_S)
        deadline = self._now() + min(timeout_s, peer_wait_s(request.model_ms / 1000 or None))
        states = await self._claim_all(keys, client, compute_s, deadline)
        outcomes = [ClaimOutcome.BUSY if isinstance(state, LeaseBusy) else state for state in map(states.get, keys)]
        if request.wait_ms and ClaimOutcome.COMPUTE not in outcomes:
            busy = {key: state for key, state in states.items() if isinstance(state, LeaseBusy)}
            await self._wait_all(busy, compute_s, request.wait_ms / 1000)
        return PeerResponse(messages.ClientClaimed([outcome or ClaimOutcome.COMPUTE for outcome in outcomes]))

    def revoke_all(self, client: str) -> None:
        """Give up the leases of a client that has disconnected."""
        for key in self._holders.revoke_all(client):
            self._abandon(key)

    def _abandon(self, key: bytes) -> None:
        self._leases.release(key, self._selector.me)
        if key not in self._store and (owner := self._selector.owner(key)) is not None:
            self._leases.abandon(owner, key)

    async def _claim_all(
        self, keys: list[bytes], client: str, compute_s: float, deadline: float
    ) -> dict[bytes, ClaimOutcome | LeaseBusy]:
        """Claim `keys` concurrently. Those whose owner is this node need no task."""
        claim = partial(self._claim, client=client, compute_s=compute_s, deadline=deadline)
        states = {key: await claim(key) for key in keys if self._selector.owner(key) == self._selector.me}
        remote = [key for key in keys if key not in states]
        for start in range(0, len(remote), CONCURRENT_REQUESTS):
            group = remote[start : start + CONCURRENT_REQUESTS]
            states.update(zip(group, await asyncio.gather(*map(claim, group)), strict=True))
        # As with a node's encoder, a holder that would finish much later than the client is not worth waiting for.
        for key, state in states.items():
            if isinstance(state, LeaseBusy):
                due_s = max(0.0, state.expected_s - CLAIM_TIMEOUT_MIN_S)
                states[key] = ClaimOutcome.COMPUTE if is_duplicate_faster(due_s, compute_s) else state
        return states

    async def _claim(self, key: bytes, *, client: str, compute_s: float, deadline: float) -> ClaimOutcome | LeaseBusy:
        if key in self._store:
            return ClaimOutcome.STORED
        started, owner = self._now(), self._selector.owner(key)
        if self._holders.holder(key) != client and (busy := self._holders.status(started, key)) is not None:
            return busy
        if (reply := await self._acquire(owner, key, compute_s, deadline - started)) is None:
            return ClaimOutcome.COMPUTE
        if reply.lease is None:
            return ClaimOutcome.STORED if self._keep(reply.payload, started) else ClaimOutcome.COMPUTE
        if isinstance(reply.lease, LeaseBusy):
            return reply.lease
        lease = self._holders.claim(self._now(), key, client, compute_s)  # Another client may have been quicker.
        return lease if isinstance(lease, LeaseBusy) else ClaimOutcome.COMPUTE

    async def _acquire(self, owner: NodeId | None, key: bytes, compute_s: float, wait_s: float) -> Reply | None:
        """Ask `owner` for the lease. After `wait_s`, grant it here instead, without holding that against the owner."""
        if owner is not None and owner != self._selector.me and wait_s > 0:
            with suppress(TimeoutError):
                async with aio.timeout(wait_s):
                    return await self._leases.acquire(owner, key, compute_s, REQUEST_TIMEOUT_MIN_S)
        return await self._leases.acquire(self._selector.me, key, compute_s, 0.0)

    async def _wait_all(self, busy: Mapping[bytes, LeaseBusy], compute_s: float, wait_s: float) -> None:
        """Wait until every lease in `busy` has ended, the wait times out or an owner stops responding."""
        keys, is_stalled = list(busy), asyncio.Event()
        owners = {key: self._selector.me if self._leases.is_leased(key) else self._selector.owner(key) for key in keys}
        deadline = self._now() + min(wait_s, messages.LEASE_FACTOR * compute_s + CLAIM_TIMEOUT_MIN_S)

        async def wait_in_groups() -> None:
            for start in range(0, len(keys), CONCURRENT_REQUESTS):
                group = keys[start : start + CONCURRENT_REQUESTS]
                await asyncio.gather(*(self._wait(key, owners[key], deadline, is_stalled.set) for key in group))

        tasks = [spawn(call) for call in (wait_in_groups(), is_stalled.wait())]
        try:
            await asyncio.wait(tasks, timeout=deadline - self._now(), return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()

    async def _wait(
        self, key: bytes, owner: NodeId | None, deadline: float, on_unresponsive: Callable[[], None]
    ) -> None:
        started, holder = self._now(), self._holders.holder(key)
        if key in self._store or owner is None:
            return
        # The extra time ensures that a response means the end of the lease. The caller enforces the deadline.
        timeout_s = max(deadline - started, 0.0) + CLAIM_TIMEOUT_MIN_S
        self._keep(await self._leases.wait_for_payload(owner, key, timeout_s, on_unresponsive), started)
        if holder is not None:
            self._holders.release(self._now(), key, holder)

    def _keep(self, payload: Payload | None, started: float) -> bool:
        """Store an owner's `payload` for the client's next lookup, and return whether that lookup should hit."""
        if payload is None or not self._validity.may_serve(payload):
            return False
        return payload.key.packed in self._store or self._writer.store(payload, started, cost_s=self._now() - started)
