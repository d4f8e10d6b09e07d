"""Has other members encode images: those that this node cannot encode, and those that another encodes much sooner.

The member that should finish first gets the image (`peers/offers.py`). If it refuses, fails or is late, the next one
gets the image too, and the first answer counts. While all are busy, this node asks again. A member looks for the
features as it does for its own users, so the leases still allow only one encode in the cluster (`peers/leases.py`).

A node that could encode the image itself begins when the other one is late.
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
# After the first offer, the others have this time: a busy device's event loop is 15 to 33 ms late.
ASK_GRACE_S = 0.035
# Offers of the last second are good enough where this node can encode itself.
FRESH_S = 1.0
# While no member takes an image, its request waits for so long; with the rest of a lookup, less than a client's 30 s.
PATIENCE_S = 20.0
# How long a member may take for an image: as long as an HTTP request (`http/query.py`).
HAND_TIMEOUT_S = 120.0
BUSY_PAUSE_S = 0.1
FAILED_PAUSE_S = 2.0
# A member is late after twice the expected time and a little more. If its speed is unknown, it may be reading a model;
# while it answers questions, this node then gives the image only to further members of known speed.
LATE_FACTOR, LATE_S, LATE_UNKNOWN_S = 2.0, 0.25, 1.0
# If no member can encode, there is no point in asking again soon.
NOBODY_RETRY_S = 60.0

# This node hands over an image that it can encode itself only if that saves half of the time. It begins to encode when
# the other one is late by a quarter: so the worst case, a member that dies, takes 1.75 encodes.
SOONER_SHARE = 0.5
OWN_LATE_SHARE = 0.25
# Shorter encodes are never worth the network.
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
    """Hands one node's images to other members."""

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
        """`wants(payload, min_fidelity=...)`: whether a payload may be an answer."""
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
        """Cancel the questions under way."""
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.wait({self._asking})

    # -- images that this node cannot encode --------------------------------------------------------------------

    async def encode(self, key: FeatureKey, image: bytes, min_fidelity: float) -> FoundFeatures:
        """The features that another member makes of `image`. ImageError; EncoderUnavailable when none does in time."""
        if not self._may_leave:
            raise StaysHere("--delegate never keeps images on this node", retry_after_s=NOBODY_RETRY_S)
        errand = _Errand(key, image, await aside(len(image), digest_of, image), min_fidelity)
        patient_until = self._now() + PATIENCE_S
        not_before: dict[NodeId, float] = {}  # of members that have the image, or have not taken it
        unknown: list[NodeId] = []  # members that have the image, and may have to read their model first
        trouble: EncoderUnavailable | None = None
        handing: Tasks[tuple[NodeId, FoundFeatures | Exception | None]] = Tasks()
        try:
            while True:
                is_reading = bool(unknown) and await self._answers(unknown, key.encoder.digest)
                choice = await self._choose(errand, not_before, is_known=is_reading)
                if choice is not None:
                    not_before[choice.node] = math.inf
                    unknown += [choice.node] if choice.expected_s is None else []
                    handing.start(self._hand(errand, choice.node))
                elif not handing:
                    again_at = min(not_before.values(), default=math.inf)
                    if again_at > patient_until:
                        raise trouble or _nobody(is_busy=bool(not_before))
                    await asyncio.sleep(max(0.0, again_at - self._now()))
                    continue
                patience_s = LATE_UNKNOWN_S
                if choice is not None and choice.expected_s is not None:
                    patience_s = LATE_FACTOR * choice.expected_s + LATE_S
                done, _ = await asyncio.wait(tuple(handing), timeout=patience_s, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    node, outcome = task.result()
                    if isinstance(outcome, FoundFeatures):
                        return outcome
                    if isinstance(outcome, ImageError):
                        raise outcome
                    pause_s, name = FAILED_PAUSE_S, self._neighbourhood.peers.name(node)
                    if isinstance(outcome, EncoderUnavailable):
                        pause_s = max(BUSY_PAUSE_S, outcome.retry_after_s)
                    why = "does not answer" if outcome is None else f"says: {outcome}"
                    trouble = EncoderUnavailable(f"{name} {why}", retry_after_s=pause_s)
                    not_before[node] = self._now() + pause_s
                    unknown = [other for other in unknown if other != node]
        finally:
            handing.cancel()

    async def _answers(self, nodes: Sequence[NodeId], encoder: bytes) -> bool:
        """Whether any of `nodes` answers."""
        began = self._now()
        await self._ask(nodes, encoder)
        return any(self._offers.latest(node, encoder, began) is not None for node in nodes)

    async def _choose(self, errand: _Errand, not_before: dict[NodeId, float], *, is_known: bool) -> Choice | None:
        """The quickest member that takes the image now; notes in `not_before` those that are busy or silent."""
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
        near = self._neighbourhood
        return [node for node in near.peers.others() if near.may_ask(node)]

    async def _ask(self, nodes: Iterable[NodeId], encoder: bytes) -> None:
        """Ask `nodes` how soon they could encode an image; returns soon after the first offer."""

        async def ask(node: NodeId) -> bool:
            # Not timed like other questions: a member that is slow to make an offer may send features quickly.
            offer = await self._neighbourhood.peers.how_soon(node, encoder, ASK_TIMEOUT_S)
            if offer is not None:
                self._offers.offered(self._now(), node, encoder, offer)
            return offer is not None and offer.room_bytes > 0

        until = self._now() + ASK_TIMEOUT_S
        asking: Tasks[bool] = Tasks()
        for node in nodes:
            asking.start(ask(node))
        try:
            while asking and (left_s := until - self._now()) > 0:
                done, _ = await asyncio.wait(tuple(asking), timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
                if any(task.result() for task in done):
                    until = min(until, self._now() + ASK_GRACE_S)
        finally:
            asking.cancel()

    async def _hand(self, errand: _Errand, node: NodeId) -> tuple[NodeId, FoundFeatures | Exception | None]:
        """Have `node` encode the image; the node, and the features or why there are none."""
        self._offers.began(node)
        try:
            made = await self._neighbourhood.peers.encode(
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
        if not isinstance(made, Made):
            return node, made
        if not self._wants(made.payload, min_fidelity=errand.min_fidelity):
            return node, None
        self._stats.delegated_out += 1
        source = Source.ENCODER if made.is_new else Source.PEER
        return node, FoundFeatures(made.payload, source, made.node, was_delegated=True)

    # -- images that this node could encode ---------------------------------------------------------------------

    def ask_ahead(self, encoder: bytes, own_s: float | None) -> None:
        """Ask quicker members how soon they could encode an image, while the lookup searches for its features."""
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
        """The features from a quicker member if there is one, else from `here`, which would take `own_s`.

        Waits for the members' offers until `offers_until`.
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
        handing = asyncio.ensure_future(self._hand(_Errand(key, image, digest, min_fidelity, is_leased), choice.node))
        making: asyncio.Task[FoundFeatures] | None = None
        try:
            if choice.expected_s is not None:  # otherwise this measures its speed, and no request waits for it
                await asyncio.wait({handing}, timeout=choice.expected_s + OWN_LATE_SHARE * own_s)
            if not handing.done():
                making = asyncio.ensure_future(here())
                await asyncio.wait({handing, making}, return_when=asyncio.FIRST_COMPLETED)
            if handing.done() and (making is None or not making.done()):
                if isinstance(found := handing.result()[1], FoundFeatures):
                    return found
                # Otherwise each image would go there first.
                self._offers.offered(self._now(), choice.node, key.encoder.digest, CANNOT)
            return await (making or here())
        finally:
            for task in (handing, making):
                if task is not None:
                    task.cancel()


def _nobody(*, is_busy: bool) -> EncoderUnavailable:
    if is_busy:
        return EncoderUnavailable("the members that do have no room for the image", retry_after_s=1.0)
    return EncoderUnavailable("nor does any member that answers", retry_after_s=NOBODY_RETRY_S)
