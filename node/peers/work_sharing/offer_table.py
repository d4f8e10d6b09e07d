"""Estimates when each worker would finish an image. A *worker* is a member that runs the encoder, or this node itself.

A worker's *offer* gives its speed and the delay that other devices cause there. It encodes `lanes` images at a time,
which is one *round*. This table adds the images that this node has sent it, and the time that their uploads took.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from ....common.bounded_dict import BoundedDict
from ....compat import StrEnum
from ..peers import NO_OFFER, UPLOAD_SAMPLE_BYTES_MIN, Offer

if TYPE_CHECKING:
    from ...discovery.node_id import NodeId
    from ..cost_model import CostModel

# In a larger cluster, a node queries this many of the fastest workers, and as many members that it knows nothing of.
QUERIED_PEERS_MAX = 16
# A peer that does not run an encoder may load it later.
NO_OFFER_TTL_S = 30.0
# How long a peer's reported speed stays valid. Its queue length changes with every image.
OFFER_TTL_S = 300.0
OFFERS_MAX = 4096
# A link that was too slow to use is tried again after this time.
UPLOAD_SAMPLE_TTL_S = 60.0
ROUND_DEFAULT_S = 1.0  # Assumed until some worker has timed the encoder.
# One round of bulk images runs while the next waits. The others stay with their sender, where any worker can get them.
BULK_ROUNDS_MAX = 2


class DelegationPolicy(StrEnum):
    """The policy for delegating encodes to other members."""

    AUTO = "auto"
    """Delegate if this node cannot encode the image. With a cluster key, also delegate if a peer is faster."""
    NEVER = "never"
    """Never send an image to another node."""
    ALWAYS = "always"
    """Delegate whenever a peer is faster, even without a cluster key."""


class Load(NamedTuple):
    """The encoder, size and priority of an image."""

    encoder: bytes
    nbytes: int
    is_bulk: bool = False


@dataclass(frozen=True, slots=True)
class Estimate:
    """A worker's expected latency for a new image."""

    node: NodeId
    finish_s: float
    upload_s: float
    round_s: float
    lanes: int
    ahead: int
    """The number of images that would start before it."""
    has_room: bool
    """Whether the worker may be sent a bulk image now."""
    is_timed: bool
    """Whether the worker knows its speed. If not, it may still have to load its model."""
    is_trial: bool
    """Whether the estimate is optimistic because the encoder or the link lacks a recent measurement."""
    is_tiled: bool = False
    """Whether the encoder reports its progress, so that it is never late while it advances."""

    @property
    def has_free_lane(self) -> bool:
        return self.ahead < self.lanes


@dataclass(slots=True, eq=False)
class Assignment:
    """An image that a worker has been given and has not finished."""

    load: Load
    estimate: Estimate
    started_at: float
    upload_bytes: int
    """The size of this image and of those that were on their way to the same worker."""
    uploaded_at: float | None


@dataclass(slots=True)
class _OfferEntry:
    offer: Offer
    received_at: float
    avoided_until: float = -math.inf


class _UploadSample(NamedTuple):
    seconds_per_byte: float
    taken_at: float


class OfferTable:
    """Stores the latest offer per peer and encoder, and the assignments that are in flight."""

    def __init__(self, me: NodeId, costs: CostModel) -> None:
        self._me = me
        self._costs = costs
        self._offers: BoundedDict[tuple[NodeId, bytes], _OfferEntry] = BoundedDict(OFFERS_MAX)
        self._assignments: dict[tuple[NodeId, bytes], list[Assignment]] = {}
        self._uploads: BoundedDict[NodeId, _UploadSample] = BoundedDict(OFFERS_MAX)

    # Offers

    def record_offer(self, now: float, node: NodeId, encoder: bytes, offer: Offer) -> None:
        """Record the `offer` of `node` for the encoder whose digest is `encoder`."""
        previous = self._offers.pop((node, encoder), None)
        self._offers[node, encoder] = _OfferEntry(offer, now, previous.avoided_until if previous else -math.inf)

    def latest(self, node: NodeId, encoder: bytes, since: float) -> Offer | None:
        """Return the latest offer of `node` for `encoder`, or None if there is none as recent as `since`."""
        entry = self._offers.get((node, encoder))
        return entry.offer if entry is not None and entry.received_at >= since else None

    def avoid(self, node: NodeId, encoder: bytes, until: float) -> None:
        """Deprioritize `node` after a failure or a late result."""
        if (entry := self._offers.get((node, encoder))) is not None:
            entry.avoided_until = until

    def is_avoided(self, now: float, node: NodeId, encoder: bytes) -> bool:
        entry = self._offers.get((node, encoder))
        return entry is not None and now < entry.avoided_until

    def peers_to_query(
        self,
        now: float,
        members: Iterable[NodeId],
        encoder: bytes,
        faster_than_s: float = math.inf,
        no_offer_ttl_s: float = NO_OFFER_TTL_S,
    ) -> list[NodeId]:
        """Return the `members` to request offers from: those without a recent offer, followed by the fastest.

        Peers whose known encode time is not below `faster_than_s` are omitted.
        """
        unknown: list[tuple[float, NodeId]] = []
        known: list[tuple[float, NodeId]] = []
        for node in members:
            entry = self._offers.get((node, encoder))
            if entry is None:
                unknown.append((-math.inf, node))
            elif now - entry.received_at > (no_offer_ttl_s if entry.offer is NO_OFFER else OFFER_TTL_S):
                unknown.append((entry.received_at, node))
            elif (encode_s := entry.offer.encode_s or 0.0) < faster_than_s:  # `NO_OFFER` has an infinite encode time.
                known.append((encode_s, node))
        return [node for _, node in sorted(unknown)[:QUERIED_PEERS_MAX] + sorted(known)[:QUERIED_PEERS_MAX]]

    # Assignments

    def record_start(self, now: float, load: Load, estimate: Estimate) -> Assignment:
        assignments = self._assignments.setdefault((estimate.node, load.encoder), [])
        upload_bytes = load.nbytes + _count_uploading_bytes(assignments)
        is_sent_at_once = estimate.node == self._me or load.nbytes < UPLOAD_SAMPLE_BYTES_MIN
        assignments.append(Assignment(load, estimate, now, upload_bytes, now if is_sent_at_once else None))
        return assignments[-1]

    def record_upload(self, now: float, assignment: Assignment) -> None:
        """Record that the worker has received the whole image."""
        if assignment.uploaded_at is not None:
            return
        assignment.uploaded_at, node = now, assignment.estimate.node
        elapsed_s = max(0.0, now - assignment.started_at - self._costs.round_trip_s(node))
        self._uploads.renew(node, _UploadSample(elapsed_s / assignment.upload_bytes, now))

    def record_finish(self, now: float, assignment: Assignment) -> None:
        """Stop counting an image that has finished or been abandoned."""
        if now - assignment.started_at > assignment.estimate.upload_s:
            self.record_upload(now, assignment)  # An abandoned upload would have taken at least this long.
        worker = assignment.estimate.node, assignment.load.encoder
        self._assignments[worker].remove(assignment)
        if not self._assignments[worker]:
            del self._assignments[worker]

    def advanced_at(self, assignment: Assignment) -> float:
        """Return when the tiled encoder that has received an image was last known to advance."""
        entry = self._offers.get((assignment.estimate.node, assignment.load.encoder))
        if entry is None or entry.offer.silent_s is None or assignment.uploaded_at is None:
            return -math.inf
        return entry.received_at - entry.offer.silent_s

    def fastest_upload_s(self, nbytes: int, since: float) -> float:
        """Return the time for `nbytes` on the best link that was measured after `since`, or infinity."""
        recent = [sample.seconds_per_byte for sample in self._uploads.values() if sample.taken_at > since]
        return nbytes * min(recent, default=math.inf)

    # Estimates

    def estimate(self, now: float, load: Load, offers: Mapping[NodeId, Offer]) -> list[Estimate]:
        """Return an estimate for each of `offers`. A worker of unknown speed is assumed to be like the others."""
        known = [offer.round_s or offer.encode_s for offer in offers.values() if offer.encode_s]
        usual_s = statistics.median(known) if known else ROUND_DEFAULT_S
        return [self._estimate_one(now, load, node, offer, usual_s) for node, offer in offers.items()]

    def _estimate_one(self, now: float, load: Load, node: NodeId, offer: Offer, usual_s: float) -> Estimate:
        assignments = self._assignments.get((node, load.encoder), [])
        bulk_count = sum(each.load.is_bulk for each in assignments)
        round_s = offer.round_s or offer.encode_s or usual_s
        if load.is_bulk:
            others_s, own_count = offer.wait_s + offer.bulk_wait_s, len(assignments)
        else:  # It overtakes the bulk images that have not started.
            others_s, own_count = offer.wait_s, len(assignments) - max(0, bulk_count - offer.lanes)
        ahead = own_count + round(others_s / round_s * offer.lanes)
        encode_s = round_s if ahead or load.is_bulk else offer.encode_s or round_s

        uploading_bytes = _count_uploading_bytes(assignments)
        upload_s, response_s, is_link_trial = 0.0, 0.0, False
        if node != self._me:
            upload_s, is_link_trial = self._estimate_upload(now, node, uploading_bytes + load.nbytes, round_s)
            response_s = self._costs.fetch_s(node)
        return Estimate(
            node,
            finish_s=max(upload_s, ahead // offer.lanes * round_s) + encode_s + response_s,
            upload_s=upload_s,
            round_s=round_s,
            lanes=offer.lanes,
            ahead=ahead,
            has_room=bulk_count < BULK_ROUNDS_MAX * offer.lanes and not uploading_bytes,
            is_timed=offer.encode_s is not None,
            is_trial=offer.encode_s is None or is_link_trial,
            is_tiled=offer.silent_s is not None,
        )

    def _estimate_upload(self, now: float, node: NodeId, nbytes: int, round_s: float) -> tuple[float, bool]:
        """Return the upload time, and whether it assumes that a slow link has recovered."""
        hoped_s = nbytes / self._costs.bytes_per_s(node)
        if (sample := self._uploads.get(node)) is None:
            return hoped_s, False
        measured_s = nbytes * sample.seconds_per_byte
        if now - sample.taken_at < UPLOAD_SAMPLE_TTL_S:
            return measured_s, False
        return hoped_s, measured_s > round_s


def _count_uploading_bytes(assignments: Iterable[Assignment]) -> int:
    return sum(each.load.nbytes for each in assignments if each.uploaded_at is None)
