"""Delegates encoding to another member when this node cannot encode an image or would be much slower.

The image goes to the member that is expected to finish first (`peers/offers.py`). If that member refuses, fails or is
late, a hedged request goes to the next one, and the first result wins. While all members are busy, this node retries.
The member performs a normal lookup, so leases still allow only one encode per cluster (`peers/leases.py`).

A node that can encode the image itself starts doing so when the member is late.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ...common.tasks import Tasks, aside
from ...protocol.errors import EncoderUnavailable, ImageError, StaysHere
from ...protocol.features import Source
from ...protocol.keys import digest_of
from ..peers.offers import CANNOT, Choice, Delegate, Offers
from ..peers.peers import Made
from .found import FoundFeatures

if TYPE_CHECKING:
    from ...common.stats import Stats
    from ...protocol.keys import FeatureKey
    from ..members.ring import NodeId
    from ..peers.peer_selector import Neighbourhood

ASK_TIMEOUT_S = 0.5
# How long to wait for more offers after the first. A busy device's event loop lags by 15 to 33 ms.
ASK_GRACE_S = 0.035
# A node that can encode locally reuses offers up to this age.
FRESH_S = 1.0
# How long to retry while no member accepts the image. The whole lookup stays below the client's 30 s timeout.
PATIENCE_S = 20.0
# The timeout for a delegated encode, which equals that of an HTTP request (`http/query.py`).
HAND_TIMEOUT_S = 120.0
BUSY_PAUSE_S = 0.1
FAILED_PAUSE_S = 2.0
# A member is late after twice its expected time plus a margin. A member of unknown speed may be loading its model, so
# as long as it is responsive, hedged requests go only to members of known speed.
LATE_FACTOR, LATE_S, LATE_UNKNOWN_S = 2.0, 0.25, 1.0
# If no member can encode, retrying soon is pointless.
NOBODY_RETRY_S = 60.0

# A node that can encode delegates only if that halves the time. It starts encoding once the member is late by a quarter
# of a local encode, so the worst case (the member dies) takes 1.75 encodes.
SOONER_SHARE = 0.5
OWN_LATE_SHARE = 0.25
# Faster encodes are never worth a network round trip.
OWN_ENCODE_S_MIN = 0.02


@dataclass(frozen=True, slots=True)
class _Errand:
    """An image to be encoded elsewhere."""

    key: FeatureKey
    image: bytes
    digest: bytes
    min_fidelity: float
    is_leased: bool = False


class Delegation:
    """Selects a member to encode an image and sends the image to it."""

    def __init__(
        self,
        neighbourhood: Neighbourhood,
        *,
        policy: Delegate,
        is_secured: bool,
        wants: Callable[..., bool],
        now: Callable[[], float],
        stats: Stats,
    ) -> None:
        """Use `accepts(payload, min_fidelity=...)` to validate the payloads that members return."""
        self._neighbourhood = neighbourhood
        self._may_leave = policy is not Delegate.NEVER
        self._may_be_sooner = policy is Delegate.ALWAYS or (policy is Delegate.AUTO and is_secured)
        self._wants = wants
        self._now = now
        self._stats = stats
        self._offers = Offers(neighbourhood.costs)
        self._asked_at = -math.inf
        self._asking: asyncio.Task[None] | None = None

    async def close(self) -> None:
        """Cancel in-flight offer requests."""
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.wait({self._asking})

    # -- images that this node cannot encode --------------------------------------------------------------------

    async def encode(self, key: FeatureKey, image: bytes, min_fidelity: float) -> FoundFeatures:
        """Encode `image` on another member and return the features.

        Raises:
            ImageError: If the image is invalid.
            EncoderUnavailable: If delegation is disabled or no member encodes the image in time.
        """
        if not self._may_leave:
            raise StaysHere("--delegate never keeps images on this node", retry_after_s=NOBODY_RETRY_S)
        job = _Errand(key, image, await aside(len(image), digest_of, image), min_fidelity)
        deadline = self._now() + PATIENCE_S
        not_before: dict[NodeId, float] = {}  # Earliest retry times of members that have or refused the image.
        unmeasured: list[NodeId] = []  # Members that have the image but may need to load their model first.
        last_error: EncoderUnavailable | None = None
        in_flight: Tasks[tuple[NodeId, FoundFeatures | Exception | None]] = Tasks()
        try:
            while True:
                is_loading = bool(unmeasured) and await self._answers(unmeasured, key.encoder.digest)
                choice = await self._choose(job, not_before, is_known=is_loading)
                if choice is not None:
                    not_before[choice.node] = math.inf
                    unmeasured += [choice.node] if choice.expected_s is None else []
                    in_flight.start(self._hand(job, choice.node))
                elif not in_flight:
                    retry_at = min(not_before.values(), default=math.inf)
                    if retry_at > deadline:
                        raise last_error or _nobody(is_busy=bool(not_before))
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
                    pause_s, name = FAILED_PAUSE_S, self._neighbourhood.peers.name(node)
                    if isinstance(outcome, EncoderUnavailable):
                        pause_s = max(BUSY_PAUSE_S, outcome.retry_after_s)
                    reason = "did not respond" if outcome is None else f"reported: {outcome}"
                    last_error = EncoderUnavailable(f"{name} {reason}", retry_after_s=pause_s)
                    not_before[node] = self._now() + pause_s
                    unmeasured = [other for other in unmeasured if other != node]
        finally:
            in_flight.cancel()

    async def _answers(self, nodes: Sequence[NodeId], encoder: bytes) -> bool:
        """Request new offers from `nodes` and return whether any of them responded."""
        began = self._now()
        await self._ask(nodes, encoder)
        return any(self._offers.latest(node, encoder, began) is not None for node in nodes)

    async def _choose(self, errand: _Errand, not_before: dict[NodeId, float], *, is_known: bool) -> Choice | None:
        """Return the fastest member that can accept the job now, or None.

        Records retry times for busy or unresponsive members in `not_before`. `measured_only` excludes members whose
        speed is unknown.
        """
        began, encoder = self._now(), errand.key.encoder.digest
        for node in [node for node, at in not_before.items() if at <= began]:
            del not_before[node]
        members = [node for node in self._members() if node not in not_before]
        while batch := self._offers.to_ask(began, members, encoder):
            await self._ask(batch, encoder)
            choice = self._offers.quickest(batch, errand.key, len(errand.image), began, is_known=is_known)
            if choice is not None:
                return choice
            for node in batch:
                if (offer := self._offers.latest(node, encoder, began)) is not CANNOT:
                    not_before[node] = self._now() + (FAILED_PAUSE_S if offer is None else BUSY_PAUSE_S)
            members = [node for node in members if node not in batch]
        return None

    def _members(self) -> Sequence[NodeId]:
        """Return the other members that may currently be sent requests."""
        selector = self._neighbourhood
        return [node for node in selector.peers.others() if selector.may_ask(node)]

    async def _ask(self, nodes: Iterable[NodeId], encoder: bytes) -> None:
        """Request encode time estimates from `nodes`, and return shortly after the first usable offer."""

        async def request_offer(node: NodeId) -> bool:
            # This is excluded from latency estimates, because a member that is slow to offer may still serve hits
            # quickly.
            offer = await self._neighbourhood.peers.how_soon(node, encoder, ASK_TIMEOUT_S)
            if offer is not None:
                self._offers.offered(self._now(), node, encoder, offer)
            return offer is not None and offer.room_bytes > 0

        deadline = self._now() + ASK_TIMEOUT_S
        in_flight: Tasks[bool] = Tasks()
        for node in nodes:
            in_flight.start(request_offer(node))
        try:
            while in_flight and (remaining_s := deadline - self._now()) > 0:
                done, _ = await asyncio.wait(tuple(in_flight), timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED)
                if any(task.result() for task in done):
                    deadline = min(deadline, self._now() + ASK_GRACE_S)
        finally:
            in_flight.cancel()

    async def _hand(self, errand: _Errand, node: NodeId) -> tuple[NodeId, FoundFeatures | Exception | None]:
        """Send `job` to `node`.

        Return the node with its features, its error, or None if there is no usable response.
        """
        self._offers.began(node)
        try:
            result = await self._neighbourhood.peers.encode(
                node,
                errand.key.packed,
                errand.image,
                errand.digest,
                HAND_TIMEOUT_S,
                min_fidelity=errand.min_fidelity,
                is_leased=errand.is_leased,
            )
        finally:
            self._offers.ended(node)
        if not isinstance(result, Made):
            return node, result
        if not self._wants(result.payload, min_fidelity=errand.min_fidelity):
            return node, None
        self._stats.delegated_out += 1
        source = Source.ENCODER if result.is_new else Source.PEER
        return node, FoundFeatures(result.payload, source, result.node, was_delegated=True)

    # -- images that this node could encode ---------------------------------------------------------------------

    def ask_ahead(self, encoder: bytes, own_s: float | None) -> None:
        """Request offers in the background from members that may beat `local_encode_s`, while the lookup proceeds."""
        now = self._now()
        if not self._may_be_sooner or own_s is None or own_s < OWN_ENCODE_S_MIN or now - self._asked_at < FRESH_S / 2:
            return
        self._asked_at = now
        if nodes := self._offers.to_ask(now, self._members(), encoder, SOONER_SHARE * own_s):
            self._asking = asyncio.ensure_future(self._ask(nodes, encoder))

    async def encode_soonest(
        self,
        key: FeatureKey,
        image: bytes,
        min_fidelity: float,
        *,
        own_s: float | None,
        offers_until: float,
        is_leased: bool,
        here: Callable[[], Coroutine[Any, Any, FoundFeatures]],
    ) -> FoundFeatures:
        """Encode `image` on a member that is much faster than `local_encode_s`, or else with `encode_locally`.

        Waits for offers until `offers_until`. If the member is late, both encodes race.
        """
        choice = None
        if self._may_be_sooner and own_s is not None and own_s >= OWN_ENCODE_S_MIN:
            if self._asking is not None and not self._asking.done():
                await asyncio.wait({self._asking}, timeout=max(0.0, offers_until - self._now()))
            since = self._now() - FRESH_S
            choice = self._offers.quickest(self._members(), key, len(image), since)
        if choice is None or own_s is None or (choice.expected_s or 0.0) > SOONER_SHARE * own_s:
            return await here()
        digest = await aside(len(image), digest_of, image)
        remote = asyncio.ensure_future(self._hand(_Errand(key, image, digest, min_fidelity, is_leased), choice.node))
        local: asyncio.Task[FoundFeatures] | None = None
        try:
            if choice.expected_s is not None:  # Otherwise the job only measures the member's speed.
                await asyncio.wait({remote}, timeout=choice.expected_s + OWN_LATE_SHARE * own_s)
            if not remote.done():
                local = asyncio.ensure_future(here())
                await asyncio.wait({remote, local}, return_when=asyncio.FIRST_COMPLETED)
            if remote.done() and (local is None or not local.done()):
                if isinstance(found := remote.result()[1], FoundFeatures):
                    return found
                # Exclude the member, or every image would be sent to it first.
                self._offers.offered(self._now(), choice.node, key.encoder.digest, CANNOT)
            return await (local or here())
        finally:
            for task in (remote, local):
                if task is not None:
                    task.cancel()


def _nobody(*, is_busy: bool) -> EncoderUnavailable:
    """Build the error for an image that no member accepted."""
    if is_busy:
        return EncoderUnavailable("all members that run the encoder are at capacity", retry_after_s=1.0)
    return EncoderUnavailable("no reachable member runs the encoder", retry_after_s=NOBODY_RETRY_S)
