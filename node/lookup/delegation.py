"""Delegates encoding to another member when this node cannot encode an image or would be much slower.

The image goes to the member that is expected to finish first (`peers/offer_table.py`). If that member refuses, fails or
is late, a hedged request goes to the next one, and the first result wins. While all members are busy, this node
retries. The member performs a normal lookup, so leases still allow only one encode per cluster
(`peers/lease_table.py`).

A node that can encode the image itself starts doing so when the member is late.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ...common.tasks import TaskSet, offload_if_large
from ...protocol.errors import EncoderUnavailable, ImageError, StaysHere
from ...protocol.features import Source
from ...protocol.keys import QueryKey, digest_of
from ..peers.offer_table import NO_OFFER, QUERIED_PEERS_MAX, DelegationPolicy, DelegationTarget, OfferTable
from ..peers.peers import DelegatedResult
from .results import FoundFeatures

if TYPE_CHECKING:
    from ...common.stats import Stats
    from ...protocol.keys import FeatureKey
    from ..discovery.node_id import NodeId
    from ..peers.peer_selector import PeerSelector

OFFER_TIMEOUT_S = 0.5
# How long to wait for more offers after the first. A busy device's event loop lags by 15 to 33 ms.
OFFER_GRACE_S = 0.035
# A node that can encode locally reuses offers up to this age.
OFFER_TTL_S = 1.0
# How long to retry while no member accepts the image. The whole lookup stays below the client's 30 s timeout.
ACCEPT_TIMEOUT_S = 20.0
# The timeout for a delegated encode, which equals that of an HTTP request (`api/http/query.py`).
ENCODE_TIMEOUT_S = 120.0
BUSY_PAUSE_S = 0.1
FAILED_PAUSE_S = 2.0
# A member is late after twice its expected time plus a margin. A member of unknown speed may be loading its model, so
# as long as it is responsive, hedged requests go only to members of known speed.
LATE_FACTOR, LATE_S, LATE_UNKNOWN_S = 2.0, 0.25, 1.0
# If no member can encode, retrying soon is pointless.
NO_ENCODER_RETRY_S = 60.0

# A node that can encode delegates only if that halves the time. It starts encoding once the member is late by a quarter
# of a local encode, so the worst case (the member dies) takes 1.75 encodes.
REMOTE_TIME_FRACTION = 0.5
LOCAL_HEDGE_FRACTION = 0.25
# Faster encodes are never worth a network round trip.
LOCAL_ENCODE_S_MIN = 0.02


@dataclass(frozen=True, slots=True)
class _EncodeJob:
    """An image to be encoded elsewhere."""

    key: FeatureKey
    image: bytes
    digest: bytes
    min_fidelity: float
    is_leased: bool = False


class Delegator:
    """Selects a member to encode an image and sends the image to it."""

    def __init__(
        self,
        selector: PeerSelector,
        *,
        policy: DelegationPolicy,
        is_secured: bool,
        accepts: Callable[..., bool],
        now: Callable[[], float],
        stats: Stats,
    ) -> None:
        """Use `accepts(payload, min_fidelity=...)` to validate the payloads that members return."""
        self._selector = selector
        self._is_enabled = policy is not DelegationPolicy.NEVER
        self._delegates_for_speed = policy is DelegationPolicy.ALWAYS or (
            policy is DelegationPolicy.AUTO and is_secured
        )
        self._accepts = accepts
        self._now = now
        self._stats = stats
        self._offers = OfferTable(selector.costs)
        self._offers_requested_at: dict[bytes, float] = {}  # By local encoder, as is the next table.
        self._offers_tasks: dict[bytes, asyncio.Task[None]] = {}
        self._prefetches: TaskSet[None] = TaskSet()

    async def close(self) -> None:
        """Cancel in-flight offer requests."""
        await self._prefetches.close()

    # -- images that this node cannot encode --------------------------------------------------------------------

    async def encode(self, key: FeatureKey, image: bytes, min_fidelity: float) -> FoundFeatures:
        """Encode `image` on another member and return the features.

        Raises:
            ImageError: If the image is invalid.
            EncoderUnavailable: If delegation is disabled or no member encodes the image in time.
        """
        if not self._is_enabled:
            raise StaysHere("--delegate never keeps images on this node", retry_after_s=NO_ENCODER_RETRY_S)
        job = _EncodeJob(key, image, await offload_if_large(len(image), digest_of, image), min_fidelity)
        deadline = self._now() + ACCEPT_TIMEOUT_S
        not_before: dict[NodeId, float] = {}  # Earliest retry times of members that have or refused the image.
        unmeasured: list[NodeId] = []  # Members that have the image but may need to load their model first.
        last_error: EncoderUnavailable | None = None
        in_flight: TaskSet[tuple[NodeId, FoundFeatures | Exception | None]] = TaskSet()
        try:
            while True:
                is_loading = bool(unmeasured) and await self._probe(unmeasured, key.encoder.digest)
                choice = await self._choose_member(job, not_before, measured_only=is_loading)
                if choice is not None:
                    not_before[choice.node] = math.inf
                    unmeasured += [choice.node] if choice.expected_s is None else []
                    in_flight.start(self._send_job(job, choice.node))
                elif not in_flight:
                    retry_at = min(not_before.values(), default=math.inf)
                    if retry_at > deadline:
                        raise last_error or _no_member_error(is_busy=bool(not_before))
                    await asyncio.sleep(max(0.0, retry_at - self._now()))
                    continue
                hedge_after_s = LATE_UNKNOWN_S
                if choice is not None and choice.expected_s is not None:
                    hedge_after_s = LATE_FACTOR * choice.expected_s + LATE_S
                done, _ = await asyncio.wait(
                    tuple(in_flight), timeout=hedge_after_s, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    node, outcome = task.result()
                    if isinstance(outcome, FoundFeatures):
                        return outcome
                    if isinstance(outcome, ImageError):
                        raise outcome
                    pause_s, name = FAILED_PAUSE_S, self._selector.peers.name(node)
                    if isinstance(outcome, EncoderUnavailable):
                        pause_s = max(BUSY_PAUSE_S, outcome.retry_after_s)
                    reason = "did not respond" if outcome is None else f"reported: {outcome}"
                    last_error = EncoderUnavailable(f"{name} {reason}", retry_after_s=pause_s)
                    not_before[node] = self._now() + pause_s
                    unmeasured = [other for other in unmeasured if other != node]
        finally:
            in_flight.cancel()

    async def _probe(self, nodes: Sequence[NodeId], encoder: bytes) -> bool:
        """Request new offers from `nodes` and return whether any of them responded."""
        began = self._now()
        await self._request_offers(nodes, encoder)
        return any(self._offers.latest(node, encoder, began) is not None for node in nodes)

    async def _choose_member(
        self, job: _EncodeJob, not_before: dict[NodeId, float], *, measured_only: bool
    ) -> DelegationTarget | None:
        """Return the fastest member that can accept the job now, or None.

        Records retry times for busy or unresponsive members in `not_before`. `measured_only` excludes members whose
        speed is unknown.
        """
        began, encoder = self._now(), job.key.encoder.digest
        for node in [node for node, at in not_before.items() if at <= began]:
            del not_before[node]
        members = [node for node in self._available_members() if node not in not_before]
        while batch := self._choose_peers_to_query(began, members, encoder):
            await self._request_offers(batch, encoder)
            choice = self._offers.select_fastest(batch, job.key, len(job.image), began, measured_only=measured_only)
            if choice is not None:
                return choice
            for node in batch:
                if (offer := self._offers.latest(node, encoder, began)) is not NO_OFFER:
                    not_before[node] = self._now() + (FAILED_PAUSE_S if offer is None else BUSY_PAUSE_S)
            members = [node for node in members if node not in batch]
        return None

    def _choose_peers_to_query(self, now: float, members: Sequence[NodeId], encoder: bytes) -> list[NodeId]:
        """Return the next `members` to ask for an offer, ending with those that did not run the encoder a moment ago.

        A server that has just restarted makes no offer until its model has loaded.
        """
        if promising := self._offers.peers_to_query(now, members, encoder):
            return promising
        outdated = [node for node in members if self._offers.latest(node, encoder, now - OFFER_TTL_S) is None]
        return outdated[:QUERIED_PEERS_MAX]

    def _available_members(self) -> Sequence[NodeId]:
        """Return the other members that may currently be sent requests."""
        selector = self._selector
        return [node for node in selector.peers.peer_ids() if selector.is_available(node)]

    async def _request_offers(self, nodes: Iterable[NodeId], encoder: bytes) -> None:
        """Request encode time estimates from `nodes`, and return shortly after the first usable offer."""

        async def request_offer(node: NodeId) -> bool:
            # This is excluded from latency estimates, because a member that is slow to offer may still serve hits
            # quickly.
            offer = await self._selector.peers.request_offer(node, encoder, OFFER_TIMEOUT_S)
            if offer is not None:
                self._offers.record_offer(self._now(), node, encoder, offer)
            return offer is not None and offer.free_bytes > 0

        deadline = self._now() + OFFER_TIMEOUT_S
        in_flight: TaskSet[bool] = TaskSet()
        for node in nodes:
            in_flight.start(request_offer(node))
        try:
            while in_flight and (remaining_s := deadline - self._now()) > 0:
                done, _ = await asyncio.wait(tuple(in_flight), timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED)
                if any(task.result() for task in done):
                    deadline = min(deadline, self._now() + OFFER_GRACE_S)
        finally:
            in_flight.cancel()

    async def _send_job(self, job: _EncodeJob, node: NodeId) -> tuple[NodeId, FoundFeatures | Exception | None]:
        """Send `job` to `node`.

        Return the node with its features, its error, or None if there is no usable response.
        """
        self._offers.record_start(node)
        try:
            result = await self._selector.peers.encode(
                node,
                job.key.packed,
                job.image,
                job.digest,
                ENCODE_TIMEOUT_S,
                min_fidelity=job.min_fidelity,
                is_leased=job.is_leased,
                is_query=isinstance(job.key, QueryKey),
            )
        finally:
            self._offers.record_finish(node)
        if not isinstance(result, DelegatedResult):
            return node, result
        if not self._accepts(result.payload, min_fidelity=job.min_fidelity):
            return node, None
        self._stats.delegated_out += 1
        source = Source.ENCODER if result.is_new else Source.PEER
        return node, FoundFeatures(result.payload, source, result.node, was_delegated=True)

    # -- images that this node could encode ---------------------------------------------------------------------

    def prefetch_offers(self, encoder: bytes, local_encode_s: float | None) -> None:
        """Request offers in the background from members that may beat `local_encode_s`, while the lookup proceeds."""
        now = self._now()
        if (
            not self._delegates_for_speed
            or local_encode_s is None
            or local_encode_s < LOCAL_ENCODE_S_MIN
            or now - self._offers_requested_at.get(encoder, -math.inf) < OFFER_TTL_S / 2
        ):
            return
        self._offers_requested_at[encoder] = now
        if nodes := self._offers.peers_to_query(
            now, self._available_members(), encoder, REMOTE_TIME_FRACTION * local_encode_s
        ):
            self._offers_tasks[encoder] = self._prefetches.start(self._request_offers(nodes, encoder))

    async def encode_on_fastest(
        self,
        key: FeatureKey,
        image: bytes,
        min_fidelity: float,
        *,
        local_encode_s: float | None,
        offers_until: float,
        is_leased: bool,
        encode_locally: Callable[[], Coroutine[Any, Any, FoundFeatures]],
    ) -> FoundFeatures:
        """Encode `image` on a much faster member, or else with `encode_locally`. If the member is late, both race.

        `local_encode_s` is the expected local time, including queueing. If it is None, the image is encoded locally.
        `offers_until` is the deadline for pending offers. `is_leased` means that this node holds the key's encode
        lease, so the member need not claim it.
        """
        choice = None
        if self._delegates_for_speed and local_encode_s is not None and local_encode_s >= LOCAL_ENCODE_S_MIN:
            if (prefetch := self._offers_tasks.get(key.encoder.digest)) is not None and not prefetch.done():
                await asyncio.wait({prefetch}, timeout=max(0.0, offers_until - self._now()))
            since = self._now() - OFFER_TTL_S
            choice = self._offers.select_fastest(self._available_members(), key, len(image), since)
        if (
            choice is None
            or local_encode_s is None
            or (choice.expected_s or 0.0) > REMOTE_TIME_FRACTION * local_encode_s
        ):
            return await encode_locally()
        digest = await offload_if_large(len(image), digest_of, image)
        remote = asyncio.ensure_future(
            self._send_job(_EncodeJob(key, image, digest, min_fidelity, is_leased), choice.node)
        )
        local: asyncio.Task[FoundFeatures] | None = None
        try:
            if choice.expected_s is not None:  # Otherwise the job only measures the member's speed.
                await asyncio.wait({remote}, timeout=choice.expected_s + LOCAL_HEDGE_FRACTION * local_encode_s)
            if not remote.done():
                local = asyncio.ensure_future(encode_locally())
                await asyncio.wait({remote, local}, return_when=asyncio.FIRST_COMPLETED)
            if remote.done() and (local is None or not local.done()):
                if isinstance(found := remote.result()[1], FoundFeatures):
                    return found
                # Exclude the member, or every image would be sent to it first.
                self._offers.record_offer(self._now(), choice.node, key.encoder.digest, NO_OFFER)
            return await (local or encode_locally())
        finally:
            for task in (remote, local):
                if task is not None:
                    task.cancel()


def _no_member_error(*, is_busy: bool) -> EncoderUnavailable:
    """Build the error for an image that no member accepted. `is_busy` selects a short retry delay."""
    if is_busy:
        return EncoderUnavailable("all members that run the encoder are at capacity", retry_after_s=1.0)
    return EncoderUnavailable("no reachable member runs the encoder", retry_after_s=NO_ENCODER_RETRY_S)
