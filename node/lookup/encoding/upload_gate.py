"""Refuses a large image before its upload, if the workers would refuse it afterward.

Receiving and hashing images that are then refused can starve the encoder of a small CPU. A client that states its
patience therefore announces the upload in the lookup that precedes it. The queues that the delegator would try then
judge the image by their usual rule. Any doubt lets the upload proceed.

The node first checks that no member holds the lease, and searches the sources that it skipped for up to a quarter of
the patience.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, NamedTuple

from ....common.bounded_dict import BoundedDict
from ....protocol import messages
from ....protocol.errors import ClusterOverloaded, EncoderOverloaded
from ...peers.peers import REQUEST_TIMEOUT_MIN_S, LeaseGrant
from ...peers.work_sharing import worker_choice
from ...peers.work_sharing.offer_table import Load

if TYPE_CHECKING:
    from collections.abc import Callable

    from ....protocol.keys import FeatureKey
    from ...discovery.node_id import NodeId
    from ...peers.peer_selector import PeerSelector
    from ...peers.work_sharing.lease_coordinator import LeaseCoordinator
    from ...peers.work_sharing.offer_table import Estimate
    from ..tickets import Ticket
    from .delegation import Delegator
    from .encoder_queue import EncoderQueue

# A worker that needs less than this share of the caller's patience gets the image without being asked.
AMPLE_FRACTION = 0.5


class _Arrival(NamedTuple):
    """An upload that has been allowed, but has not reached a queue yet."""

    worker: NodeId
    camera: int
    draw: float
    expires_at: float


class UploadGate:
    """Judges announced images, and counts the allowed ones against their workers until they arrive."""

    def __init__(
        self,
        selector: PeerSelector,
        leases: LeaseCoordinator,
        delegator: Delegator,
        *,
        find_queue: Callable[[bytes], EncoderQueue | None],
        has_image: Callable[[FeatureKey], bool],
        now: Callable[[], float],
    ) -> None:
        """`has_image` returns whether a lookup on this node already has the image of a key."""
        self._selector = selector
        self._leases = leases
        self._delegator = delegator
        self._find_queue = find_queue
        self._has_image = has_image
        self._now = now
        self._rng = random.Random(selector.me)
        self._arrivals: BoundedDict[bytes, _Arrival] = BoundedDict(messages.ARRIVING_IMAGES_MAX)

    def record_arrival(self, key: FeatureKey) -> float | None:
        """Stop counting the upload for `key`, and return its `Ticket.draw` if it was announced."""
        arrival = self._arrivals.pop(key.packed, None)
        return None if arrival is None else arrival.draw

    async def find_refusal(self, key: FeatureKey, nbytes: int, ticket: Ticket) -> ClusterOverloaded | None:
        """Return the error that an image of `nbytes` would get, or None if its caller should upload it."""
        self._drop_expired()
        if self._is_under_way(key):
            return None
        draw = self._rng.random()
        ticket = ticket._replace(draw=draw)
        refusal = None
        for worker in await self._list_workers(key, nbytes, ticket):
            is_in_time = worker_choice.is_in_time(worker, ticket.needed_by - self._now())
            if refusal is not None and not is_in_time:
                continue
            arriving = self._list_arriving(key, worker)
            has_ample_time = self._has_ample_time(key, worker, ticket)
            # It counts for only one round, so that a slow or abandoned upload cannot keep the encoder idle.
            self._arrivals.renew(key.packed, _Arrival(worker.node, ticket.camera, draw, self._now() + worker.round_s))
            if has_ample_time or (refusal := await self._ask(worker.node, key, nbytes, ticket, arriving)) is None:
                return None
            self._arrivals.pop(key.packed, None)
        if refusal is None or await self._may_be_leased(key) or self._is_under_way(key):
            return None
        return ClusterOverloaded(str(refusal), refusal.retry_after_s)

    def _drop_expired(self) -> None:
        now = self._now()
        for packed in [packed for packed, arrival in self._arrivals.items() if arrival.expires_at <= now]:
            del self._arrivals[packed]

    def _is_under_way(self, key: FeatureKey) -> bool:
        return key.packed in self._arrivals or self._has_image(key)

    async def _list_workers(self, key: FeatureKey, nbytes: int, ticket: Ticket) -> list[Estimate]:
        """Return the workers, best first. While the local encoder has ample time, no member is contacted."""
        load = Load(key.encoder.digest, nbytes)
        queue = self._find_queue(load.encoder)
        if queue is not None:
            local = self._delegator.estimate_local(load, queue)
            if self._has_ample_time(key, local, ticket):
                return [local]
        return await self._delegator.survey_workers(key, load, queue, ticket.needed_by)

    def _list_arriving(self, key: FeatureKey, worker: Estimate) -> list[tuple[int, float]]:
        """Return the camera and the draw of each image that is on its way to the same encoder of `worker`."""
        return [
            (arrival.camera, arrival.draw)
            for packed, arrival in self._arrivals.items()
            if arrival.worker == worker.node and packed.endswith(key.encoder.digest)
        ]

    def _has_ample_time(self, key: FeatureKey, worker: Estimate, ticket: Ticket) -> bool:
        arriving = len(self._list_arriving(key, worker))
        if worker.has_free_lane and not arriving:
            return True
        finish_s = worker.finish_s + arriving * worker.round_s / worker.lanes
        return finish_s <= AMPLE_FRACTION * (ticket.needed_by - self._now())

    async def _ask(
        self, node: NodeId, key: FeatureKey, nbytes: int, ticket: Ticket, arriving: list[tuple[int, float]]
    ) -> EncoderOverloaded | None:
        """Return the refusal of a worker's queue. A silent member refuses nothing."""
        if node == self._selector.me:
            queue = self._find_queue(key.encoder.digest)
            return None if queue is None else queue.refuse_in_advance(ticket, nbytes, arriving)
        patience_s = ticket.needed_by - self._now() - self._selector.costs.fetch_s(node)
        image = messages.AnnouncedImage(nbytes, messages.to_ms(patience_s), ticket.camera, ticket.draw or 0.0, arriving)
        return await self._selector.peers.announce_image(node, key.encoder.digest, image, REQUEST_TIMEOUT_MIN_S)

    async def _may_be_leased(self, key: FeatureKey) -> bool:
        """Return False only if the key's owner confirms that no member is encoding the image."""
        owner = self._selector.owner(key.packed)
        if owner is None:
            return True
        if owner == self._selector.me:
            return self._leases.is_leased(key.packed)
        reply = await self._leases.acquire(owner, key.packed, 0.0, REQUEST_TIMEOUT_MIN_S)
        if reply is None or not isinstance(reply.lease, LeaseGrant):
            return True
        if not self._has_image(key):  # A lookup that has started meanwhile shares this node's lease.
            self._leases.abandon(owner, key.packed)
        return False
