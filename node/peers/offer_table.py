"""Selects the peer that can encode an image soonest.

Before delegating an image, a node requests offers from some peers. An offer costs one round trip and reflects the
peer's current queue. Peers are ranked by the total time to send the image, wait in the queue, encode it and return the
features.

A peer whose encoder has barely run does not know its speed. Such peers are tried first, because a fast device would
otherwise never be discovered. If one is late, the request is hedged to the next fastest (`lookup/delegation.py`). Ties
are broken by a hash of the image, so that all nodes choose the same peer and the image is encoded only once.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING
from zlib import crc32

from ...compat import StrEnum

if TYPE_CHECKING:
    from ...protocol.keys import FeatureKey
    from ..discovery.node_id import NodeId
    from .cost_model import CostModel

# Limits the peers queried per image. In a larger cluster, a node queries the fastest and those without an offer.
QUERIED_PEERS_MAX = 16
# A peer that does not run an encoder may load it later.
NO_OFFER_TTL_S = 30.0
# How long a peer's reported speed stays valid. Its queue length changes with every image.
OFFER_TTL_S = 300.0
OFFERS_MAX = 4096


class DelegationPolicy(StrEnum):
    """The policy for delegating encodes to other members."""

    AUTO = "auto"
    """Delegate if this node cannot encode the image. With a cluster key, also delegate if a peer is faster."""
    NEVER = "never"
    """Never send an image to another node."""
    ALWAYS = "always"
    """Delegate whenever a peer is faster, even without a cluster key."""


@dataclass(frozen=True, slots=True)
class Offer:
    """A peer's estimate of its queueing delay and encode time."""

    wait_s: float
    encode_s: float | None
    """None if the peer's encoder has too few measurements."""
    free_bytes: int
    """The size of the largest image that the peer currently accepts, or 0 if it accepts none."""


# Stands for a peer that does not run the encoder or whose release does not support delegation.
NO_OFFER = Offer(math.inf, math.inf, 0)


@dataclass(frozen=True, slots=True)
class DelegationTarget:
    """The selected peer and the expected time until its features arrive, which is None if its speed is unknown."""

    node: NodeId
    expected_s: float | None


@dataclass(frozen=True, slots=True)
class _OfferEntry:
    offer: Offer
    received_at: float


class OfferTable:
    """Stores the latest offer per peer and encoder, and ranks peers by expected completion time."""

    def __init__(self, costs: CostModel) -> None:
        self._costs = costs
        self._offers: dict[tuple[NodeId, bytes], _OfferEntry] = {}
        self._in_flight: Counter[NodeId] = Counter()

    # Updates

    def record_offer(self, now: float, node: NodeId, encoder: bytes, offer: Offer) -> None:
        """Record the `offer` of `node` for the encoder whose digest is `encoder`."""
        self._offers.pop((node, encoder), None)
        self._offers[node, encoder] = _OfferEntry(offer, now)
        while len(self._offers) > OFFERS_MAX:
            del self._offers[next(iter(self._offers))]

    def record_start(self, node: NodeId) -> None:
        """Count a delegated encode as in flight to `node`."""
        self._in_flight[node] += 1

    def record_finish(self, node: NodeId) -> None:
        """Stop counting a delegated encode on `node` that has finished or been abandoned."""
        self._in_flight[node] -= 1
        if not self._in_flight[node]:
            del self._in_flight[node]

    # Selection

    def peers_to_query(
        self, now: float, members: Iterable[NodeId], encoder: bytes, faster_than_s: float = math.inf
    ) -> list[NodeId]:
        """Return the `members` to request offers from: those without a recent offer, followed by the fastest.

        Peers whose known encode time is not below `faster_than_s` are omitted.
        """
        speeds: list[tuple[float, int, NodeId]] = []
        for index, node in enumerate(members):
            entry = self._offers.get((node, encoder))
            if entry is None or now - entry.received_at > (NO_OFFER_TTL_S if entry.offer is NO_OFFER else OFFER_TTL_S):
                speeds.append((-1.0, index, node))
            elif (encode_s := entry.offer.encode_s or 0.0) < faster_than_s:  # `NO_OFFER` has an infinite encode time.
                speeds.append((encode_s, index, node))
        return [node for _, _, node in sorted(speeds)[:QUERIED_PEERS_MAX]]

    def select_fastest(
        self, members: Iterable[NodeId], key: FeatureKey, nbytes: int, since: float, *, measured_only: bool = False
    ) -> DelegationTarget | None:
        """Return the member expected to finish an image of `nbytes` first, or None if no member accepts it.

        Offers received before `since` are ignored. With `measured_only`, so are members whose speed is unknown.
        """
        encoder, choices = key.encoder.digest, list[tuple[float, int, DelegationTarget]]()
        for node in members:
            tiebreak = crc32(node.encode(), crc32(key.digest))
            entry = self._offers.get((node, encoder))
            if entry is None or entry.received_at < since or not max(1, nbytes) <= entry.offer.free_bytes:
                continue
            offer, in_flight = entry.offer, self._in_flight[node]
            if offer.encode_s is None:
                if measured_only:
                    continue
                # Send one image at a time until the peer's speed is known.
                choices.append((math.inf if in_flight else 0.0, tiebreak, DelegationTarget(node, None)))
                continue
            transfer_s = self._costs.fetch_s(node) + nbytes / self._costs.bytes_per_s(node)
            # The offer does not include images sent after it. Earlier images are counted twice, which errs toward
            # spreading the load.
            expected_s = transfer_s + offer.wait_s + (1 + in_flight) * offer.encode_s
            choices.append((expected_s, tiebreak, DelegationTarget(node, expected_s)))
        return min(choices, key=lambda choice: choice[:2])[2] if choices else None

    def latest(self, node: NodeId, encoder: bytes, since: float) -> Offer | None:
        """Return the latest offer of `node` for `encoder`, or None if there is none as recent as `since`."""
        entry = self._offers.get((node, encoder))
        return entry.offer if entry is not None and entry.received_at >= since else None
