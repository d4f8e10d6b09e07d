"""Races the local encoder against the peers and the cloud, for a request that comes with its image.

The node queries only peers that are likely to beat its encoder (`peers/cost_model.py`). After a tenth of the encode
time it also starts encoding. The first result wins, and the other task is canceled. The encode is delayed slightly
longer for a peer with stable latency, and much longer only while another node holds the lease to encode the same image
(`lease_wait.py`). If the owner reports that only after the encode has started, the encode is withdrawn. It is not
delayed for a cloud that would report a miss too late, nor for such peers once this node has the lease.

The holder renews its lease while its encoder advances, which may be for minutes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ....common.tasks import TaskSet, start_call
from ....common.transfer_progress import TransferProgress, report_progress
from ....protocol.errors import DeadlyImage, EncoderUnavailable
from ....protocol.features import Source
from ....protocol.messages import LEASE_FACTOR
from ...peers.open_fetches import OpenFetches
from ...peers.peers import FETCH_TIMEOUT_S, REQUEST_TIMEOUT_MIN_S, LeaseBusy, LeaseGrant
from ...peers.work_sharing.lease_wait import is_duplicate_faster
from ..results import FoundFeatures, LookupScope

if TYPE_CHECKING:
    from ....protocol.payload import Payload
    from ...discovery.node_id import NodeId
    from ...peers.cost_model import CostModel
    from ...peers.peer_selector import PeerSelector
    from ...peers.work_sharing.lease_coordinator import LeaseCoordinator
    from ...tiers.tiered_store import TieredStore
    from ..results import Request
    from .encoder_queue import EncoderQueue

# The encode time to claim before one has been measured.
FIRST_ENCODE_S = 1.0
# Leases assume that a bulk image takes at least this long. It waits for a worker first, and nobody waits for it alone.
BULK_ENCODE_S = 5.0
# A request claims the lease again after each wait, but stops after this many short ones, as at an owner without room.
CLAIMS_MAX = 3
# A holder renews its lease, and the others check that it has, at least this often.
RENEWAL_INTERVAL_S = 2.0


def _create_signal() -> asyncio.Future[None]:
    """Create a one-shot event. Unlike `asyncio.Event`, it can be passed to `asyncio.wait` without a task."""
    return asyncio.get_running_loop().create_future()


def _set_signal(signal: asyncio.Future[None]) -> None:
    """Set a one-shot event unless it is already set."""
    if not signal.done():
        signal.set_result(None)


@dataclass(slots=True, eq=False)
class RaceState:
    """The state that the search and the local encode of one request share."""

    request: Request
    image: bytes
    queue: EncoderQueue
    """The local encoder for the request's key."""
    queue_depth: int
    """How many images the encoder must finish first."""
    encode_at: float = 0.0
    """The latest time at which to start encoding."""
    encode_requested: asyncio.Future[None] = field(default_factory=_create_signal)
    """Set when the encode should start immediately."""
    encoded: asyncio.Future[None] = field(default_factory=_create_signal)
    """Set when the local encode has finished. Any features that a peer sends afterwards originated here."""
    is_discarded: bool = False
    """Whether the result of the local encode was neither stored nor replicated."""
    granted_by: NodeId | None = None
    """The owner that granted this node the lease to encode."""
    computing: asyncio.Task[FoundFeatures] | None = None
    """The local encode, unless it has not started or was withdrawn."""
    computing_since: float = 0.0
    lease_wait_until: float = 0.0
    """How long the search may last because another node is encoding the image."""

    @property
    def costs(self) -> CostModel:
        """The estimates for the key's encoder."""
        return self.queue.costs

    @property
    def fetch_until(self) -> float:
        """How long the peers have to themselves, unless one of them is worth a longer wait."""
        return self.request.started + self.costs.fetch_wait_s(self.queue_depth)

    @property
    def leased_encode_s(self) -> float | None:
        """The encode time that sets the duration of this request's lease, and of its wait for another node's."""
        encode_s = self.costs.encode_s(self.queue_depth)
        return max(encode_s or 0.0, BULK_ENCODE_S) if self.request.is_bulk else encode_s

    @property
    def claimed_encode_s(self) -> float:
        """The encode time that this request states when it first claims the lease."""
        encode_s = self.leased_encode_s
        return FIRST_ENCODE_S if encode_s is None else encode_s

    def peer_wait_s(self, now: float, node: NodeId) -> float:
        """Return how long after the request's start `node` may still delay the encode."""
        return self.costs.peer_wait_s(now, node, self.request.key.packed, self.queue_depth)

    def encoded_s(self, now: float) -> float:
        """Return how long the local encode has run."""
        return 0.0 if self.computing is None else now - self.computing_since

    def start_encode(self) -> None:
        """Signal that the local encode should start immediately."""
        _set_signal(self.encode_requested)

    def postpone_encode(self, until: float) -> None:
        """Delay the local encode, and withdraw it if it is already running."""
        self.encode_at = max(self.encode_at, until)
        if self.encode_requested.done():
            self.encode_requested = _create_signal()
        if self.computing is not None and not self.encoded.done() and self.computing.cancel():
            self.computing = None

    def mark_encoded(self) -> None:
        """Signal that the local encode has finished."""
        _set_signal(self.encoded)


class _EncodeNow(Exception):
    """Aborts the search because the lease holder did not deliver."""


class EncodeRace:
    """Gets the features of one image from whichever source is fastest."""

    def __init__(
        self,
        selector: PeerSelector,
        leases: LeaseCoordinator,
        store: TieredStore,
        *,
        accepts: Callable[..., bool],
        name: str,
        now: Callable[[], float],
    ) -> None:
        """Create a race. `accepts` returns whether a payload has a current version, its shape and enough fidelity."""
        self._accepts = accepts
        self._selector = selector
        self._leases = leases
        self._store = store
        self._name = name
        self._now = now

    async def find_or_compute(
        self, state: RaceState, compute: Callable[[RaceState], Coroutine[Any, Any, FoundFeatures]]
    ) -> FoundFeatures:
        """Return the features from a peer, the cloud or `compute`, which starts if the search misses or is slow.

        The slower task is canceled, and an unused encode lease is released.
        """
        state.encode_at = state.fetch_until
        searching = start_call(self._search_fast_sources(state))
        renewing = start_call(self._renew_lease(state))
        try:
            while state.computing is None:
                await self._wait_for_encode_start(state, searching)
                if searching.done() and (found := searching.result()) is not None:
                    return found
                state.computing, state.computing_since = start_call(compute(state)), self._now()
                if not searching.done():
                    await asyncio.wait({searching, state.computing}, return_when=asyncio.FIRST_COMPLETED)
            if not state.computing.done() and (found := searching.result()) is not None:
                return found
            try:
                computed = await state.computing
            except (DeadlyImage, EncoderUnavailable):  # Another node may still have the features.
                if (found := await searching) is None:
                    raise
                return found
            if computed.source is Source.ENCODER and not state.is_discarded:
                state.granted_by = None  # The lease ends when the owner receives its replica.
            return computed
        finally:
            for task in (searching, state.computing, renewing):
                if task is not None:
                    task.cancel()
            if state.granted_by is not None:
                self._leases.abandon(state.granted_by, state.request.key.packed)

    async def _wait_for_encode_start(self, state: RaceState, searching: asyncio.Future[Any]) -> None:
        """Wait until the search ends, the encode is requested or `state.encode_at`, which may move, has come."""
        while (remaining_s := state.encode_at - self._now()) > 0:
            events = {searching, state.encode_requested}
            if any(event.done() for event in events):
                return
            await asyncio.wait(events, timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED)

    # -- search order -------------------------------------------------------------------------------------------

    async def _search_fast_sources(self, state: RaceState) -> FoundFeatures | None:
        """Search only the sources that are likely to beat the local encoder.

        Return None if the caller should encode.
        """
        packed = state.request.key.packed
        owner = self._selector.owner(packed)
        try:
            if owner == self._selector.me and (found := await self._claim(state, owner)) is not None:
                return found
            holders = self._cheaper_than_encoding(state, self._selector.replicas_of(packed))
            self._skip_futile_wait(state, holders)
            found = await self._fetch_hedged(state, holders, self._encode_finish_time(state))
            return found or await self._search_beyond_replicas(state, self._encode_finish_time(state))
        except _EncodeNow:
            return None

    def _skip_futile_wait(self, state: RaceState, nodes: Sequence[NodeId]) -> None:
        """Start a leased encode at once if all `nodes` would respond only after it has started.

        Without the lease, a head start lets more duplicates finish before the holder's features arrive. Two simulated
        nodes with a 26 ms encoder and a 12 ms round trip then encoded 8% more of them.
        """
        if state.granted_by is None:
            return
        now = self._now()
        if nodes and not any(state.costs.responds_within(node, state.peer_wait_s(now, node)) for node in nodes):
            state.start_encode()

    async def _search_beyond_replicas(self, state: RaceState, deadline: float) -> FoundFeatures | None:
        """Try members that list the key, then those with unknown key lists, then the cloud. Return None on a miss."""
        packed = state.request.key.packed
        selector = self._selector
        listed = self._cheaper_than_encoding(state, selector.extra_holders(packed))
        others = self._cheaper_than_encoding(state, selector.unsynced_peers(selector.replicas_of(packed)))
        if listed and (found := await self._fetch_hedged(state, listed, deadline)) is not None:
            return found
        if others and self._now() < deadline:
            confirmed = await self._probe_holders(packed, others, deadline)
            if (found := await self._fetch_hedged(state, confirmed, deadline)) is not None:
                return found
        if state.request.options.scope is not LookupScope.ANY or (remaining_s := deadline - self._now()) <= 0:
            return None
        if self._now() + self._store.cloud.miss_latency_s > state.encode_at:
            state.start_encode()  # A cloud miss would arrive too late to wait for.
        encode_s, hints = state.costs.encode_s(state.queue_depth), state.request.options.hints
        payload = await self._store.cloud.get(packed, remaining_s, encode_s=encode_s, hints=hints)
        return self._to_result(state, payload, Source.CLOUD, self._name)

    def _cheaper_than_encoding(self, state: RaceState, nodes: Sequence[NodeId]) -> list[NodeId]:
        """Return the available `nodes` from which fetching beats encoding, cheapest first."""
        selector = self._selector
        encode_s = state.costs.encode_s(state.queue_depth) or FETCH_TIMEOUT_S
        nodes = [node for node in nodes if selector.is_available(node) and selector.peers.silence_s(node) < encode_s]
        key = state.request.key.packed
        return selector.sort_by_cost(state.costs.cheaper_than_encoding(self._now(), nodes, key, state.queue_depth), key)

    async def _probe_holders(self, key: bytes, nodes: Sequence[NodeId], deadline: float) -> list[NodeId]:
        """Query `nodes` concurrently, and return the confirmed holders of `key` as soon as there is one."""
        timeout_s = max(deadline - self._now(), REQUEST_TIMEOUT_MIN_S)

        async def probe(node: NodeId) -> NodeId | None:
            return node if await self._selector.has(node, [key], timeout_s) else None

        probes = [start_call(probe(node)) for node in nodes]
        try:
            for completed in asyncio.as_completed(probes):
                if (node := await completed) is not None:
                    return [node, *(other for other in self._confirmed_holders(probes) if other != node)]
            return []
        finally:
            for task in probes:
                task.cancel()

    @staticmethod
    def _confirmed_holders(probes: Sequence[asyncio.Task[NodeId | None]]) -> list[NodeId]:
        """Return the nodes whose completed probes found the key."""
        results = (task.result() for task in probes if task.done())
        return [node for node in results if node is not None]

    async def _fetch_hedged(self, state: RaceState, nodes: Sequence[NodeId], deadline: float) -> FoundFeatures | None:
        """Query `nodes` in order, adding the next after a miss or a stall. Return the first valid result, or None."""
        waiting = deque(nodes)
        in_flight: TaskSet[FoundFeatures | None] = TaskSet()
        fetches = OpenFetches(self._selector, self._now)
        try:
            while waiting or in_flight:
                if (
                    wait_s := max(deadline, self._encode_finish_time(state), state.lease_wait_until) - self._now()
                ) <= 0:
                    return None
                while waiting:
                    hedge_wait_s = fetches.hedge_wait_s(waiting[0], state.request.key.packed)
                    if hedge_wait_s:
                        wait_s = min(wait_s, hedge_wait_s)
                        break
                    node = waiting.popleft()
                    # A fetch may raise `_EncodeNow` just as another one succeeds or the search is canceled.
                    fetch = in_flight.add(start_call(self._fetch_from(state, node, wait_s)))
                    fetches.add(fetch, node, [state.request.key.packed])
                tasks = tuple(in_flight)
                await asyncio.wait(tasks, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    if task.done() and (found := task.result()) is not None:
                        return found
            return None
        finally:
            in_flight.cancel()

    # -- requests to one peer -----------------------------------------------------------------------------------

    async def _fetch_from(self, state: RaceState, node: NodeId, timeout_s: float) -> FoundFeatures | None:
        """Return valid features from `node`, or None if it has none or does not respond.

        This may postpone `state.encode_at`, and also claims the lease if `node` owns the key.
        """
        timeout_s = max(timeout_s, REQUEST_TIMEOUT_MIN_S)
        state.encode_at = max(state.encode_at, state.request.started + state.peer_wait_s(self._now(), node))
        if node == self._selector.owner(state.request.key.packed):
            return await self._claim(state, node, timeout_s)
        reply = await self._selector.get(node, state.request.key.packed, timeout_s)
        return self._to_peer_result(state, node, reply.payload if reply is not None else None)

    # -- single-flight ------------------------------------------------------------------------------------------

    async def _claim(self, state: RaceState, owner: NodeId, timeout_s: float = 0.0) -> FoundFeatures | None:
        """Request the features or the encode lease from `owner`. If another node holds the lease, await its result.

        Returns None if there are no valid features and no other node is encoding them. A granted lease is recorded in
        `state.granted_by`. Raises `_EncodeNow` if the lease holder does not deliver.
        """
        encode_s = state.claimed_encode_s
        has_waited = False
        short_waits = 0
        while short_waits < CLAIMS_MAX:
            reply = await self._leases.acquire(owner, state.request.key.packed, encode_s, timeout_s)
            timeout_s = max(encode_s, REQUEST_TIMEOUT_MIN_S)
            payload, lease = (None, None) if reply is None else (reply.payload, reply.lease)
            if isinstance(lease, LeaseGrant):
                state.granted_by = owner
            found = self._to_peer_result(state, owner, payload)
            if found is not None or not (has_waited or isinstance(lease, LeaseBusy)):
                return found
            has_waited = True
            state.request.awaits_member = True
            began = self._now()
            wait_s = LEASE_FACTOR * encode_s
            if isinstance(lease, LeaseBusy) and self._is_worth_waiting(state, owner, lease):
                report_progress()
                wait_s = min(wait_s, RENEWAL_INTERVAL_S)
                state.postpone_encode(began + wait_s + min(encode_s, wait_s))  # The next claim needs time too.
            else:
                state.start_encode()
            # Even a holder that is slow, late or presumed lost may beat the local encode, and then cancels it.
            if (found := await self._await_holder(state, owner, wait_s)) is not None:
                return found
            if state.encoded.done() or not isinstance(lease, LeaseBusy):
                break
            if self._now() < began + REQUEST_TIMEOUT_MIN_S:
                short_waits += 1
        raise _EncodeNow

    def _is_worth_waiting(self, state: RaceState, owner: NodeId, lease: LeaseBusy) -> bool:
        """Return whether to leave the image to the holder of `lease`, whose features travel through `owner`."""
        if state.encoded.done():
            return False
        due_s = lease.expected_s + 2 * state.costs.fetch_s(owner)
        return not is_duplicate_faster(due_s, state.leased_encode_s, state.encoded_s(self._now()))

    async def _renew_lease(self, state: RaceState) -> None:
        """Renew the lease that this request is granted, while its encoder advances. Release it on a stall.

        An encoder that has not been timed may be loading its model, so it keeps the lease until it stalls.
        """
        queue = state.queue
        key = state.request.key.packed
        encode_s = state.leased_encode_s
        interval_s = min(RENEWAL_INTERVAL_S, max(state.claimed_encode_s, REQUEST_TIMEOUT_MIN_S))
        renewed_at = self._now()
        with TransferProgress().collect():  # Other traffic to the owner is no progress of this request.
            while True:
                await asyncio.sleep(interval_s)
                if state.granted_by is None or state.computing is None or state.encoded.done():
                    continue
                if queue.stalled_s:
                    self._leases.abandon(state.granted_by, key)
                elif encode_s is None or queue.has_advanced(since=renewed_at):
                    renewed_at = self._now()
                    claimed_s = queue.stall_limit_s / LEASE_FACTOR  # Such a lease lasts until a stall.
                    if encode_s is not None:
                        claimed_s = max(encode_s - state.encoded_s(renewed_at), min(encode_s, claimed_s))
                    await self._leases.acquire(state.granted_by, key, claimed_s, RENEWAL_INTERVAL_S)

    async def _await_holder(self, state: RaceState, owner: NodeId, timeout_s: float) -> FoundFeatures | None:
        """Return the lease holder's features, or None if the lease, the local encode or `timeout_s` ends first."""
        state.lease_wait_until = self._now() + timeout_s
        waiting = start_call(
            self._leases.wait_for_payload(owner, state.request.key.packed, timeout_s, state.start_encode)
        )
        events: set[asyncio.Future[Any]] = {waiting, state.encoded}
        try:
            await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
            return None if state.encoded.done() else self._to_peer_result(state, owner, waiting.result())
        finally:
            waiting.cancel()

    # -- results ------------------------------------------------------------------------------------------------

    def _to_peer_result(self, state: RaceState, node: NodeId, payload: Payload | None) -> FoundFeatures | None:
        """Wrap a payload from `node`, which may be this node, as a result. Return None if it is missing or invalid."""
        if node == self._selector.me:
            return self._to_result(state, payload, Source.MEMORY, self._name)
        return self._to_result(state, payload, Source.PEER, self._selector.peers.name(node))

    def _to_result(self, state: RaceState, payload: Payload | None, source: Source, node: str) -> FoundFeatures | None:
        """Wrap `payload` as a result, or return None if it is missing or the request does not accept it."""
        if payload is None or not self._accepts(payload, min_fidelity=state.request.options.min_fidelity):
            return None
        return FoundFeatures(payload, source, node)

    def _encode_finish_time(self, state: RaceState) -> float:
        """Return when the local encode is expected to finish, after which a peer's response is useless."""
        begins_at = max(state.fetch_until, state.encode_at)
        return begins_at + (state.costs.encode_s(state.queue_depth) or FETCH_TIMEOUT_S)
