"""Worker selection and hedging policy, based on the estimates of `offer_table.py`."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING
from zlib import crc32

from .offer_table import BULK_ROUNDS_MAX

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ...discovery.node_id import NodeId
    from .offer_table import Assignment, Estimate

# A node with a free lane delegates only if that halves the time. It takes the image back once the member is late by a
# quarter of a local encode, so the worst case (the member dies) takes 1.75 encodes.
REMOTE_TIME_FRACTION = 0.5
LOCAL_HEDGE_FRACTION = 0.25
# Faster encodes are never worth a network round trip.
LOCAL_ENCODE_S_MIN = 0.02
# A member that has the image is late after twice its expected time plus a margin. Nobody waits for one bulk image, and
# its duplicate would take the place of another.
LATE_FACTOR, LATE_S, LATE_BULK_S, LATE_UNTIMED_S = 2.0, 0.25, 4.0, 1.0
# An upload is late only if another link has proved this much faster. On a slow uplink, a second copy would delay both.
LATE_UPLOAD_FACTOR = 8.0
# A job queues at most this much work in order to make its slowest worker useful.
BACKLOG_MAX_S = 4.0
# A member that has just left a request unanswered is expected to take this many times its estimate.
SLOW_MEMBER_FACTOR = 2.0
# An upload of at most this fraction of a round is cheap enough to risk a refusal.
CHEAP_UPLOAD_FRACTION = 0.2
# A small image counts as uploaded when it is sent, and needs this long to arrive.
ARRIVAL_S = 0.1


def time_to_beat_s(local: Estimate) -> float:
    """Return the latency below which delegating is preferred to encoding locally."""
    if local.finish_s < LOCAL_ENCODE_S_MIN or (local.has_free_lane and not local.is_timed):
        return 0.0
    return local.finish_s * (REMOTE_TIME_FRACTION if local.has_free_lane else 1.0)


def rank_workers(
    estimates: Sequence[Estimate], me: NodeId, digest: bytes, patience_s: float = math.inf
) -> list[Estimate]:
    """Return the workers in order of preference for the image with `digest`.

    An idle member of unknown speed comes first, because a fast device would otherwise never be discovered. The digest
    breaks ties, so that all nodes choose the same member and the image is encoded only once.

    It also chooses among workers that are about equally late for `patience_s`. Each of them then sees every camera, and
    can serve them in turn.
    """

    soonest_s = min((estimate.finish_s for estimate in estimates), default=0.0)
    are_all_late = not any(is_in_time(estimate, patience_s) for estimate in estimates)

    def rank(estimate: Estimate) -> tuple[float, int]:
        if are_all_late and estimate.finish_s < soonest_s + estimate.round_s / 2:
            return soonest_s, crc32(estimate.node.encode(), crc32(digest))
        if estimate.node == me:
            return time_to_beat_s(estimate), -1
        is_undiscovered = not estimate.is_timed and not estimate.ahead
        return 0.0 if is_undiscovered else estimate.finish_s, crc32(estimate.node.encode(), crc32(digest))

    return sorted(estimates, key=rank)


def is_in_time(estimate: Estimate, patience_s: float) -> bool:
    """Return whether a worker is expected to accept an image whose caller waits for `patience_s`."""
    return estimate.has_free_lane or estimate.finish_s <= patience_s


def is_cheap_to_ask(estimate: Estimate) -> bool:
    """Return whether to send an image to a worker that seems too busy. It knows its queue better than this node."""
    return estimate.upload_s <= CHEAP_UPLOAD_FRACTION * estimate.round_s


def withdraw_at(assignment: Assignment) -> float:
    """Return when to tell a member that nobody waits for its image, which it then encodes only if it is idle.

    An upload that has the link to itself may finish first, and so may an image that found a free lane.
    """
    if assignment.uploaded_at is None:
        return -math.inf if assignment.upload_bytes > assignment.load.nbytes else math.inf
    encode_s = assignment.estimate.finish_s if assignment.estimate.has_free_lane else 0.0
    return assignment.uploaded_at + encode_s + ARRIVAL_S


def choose_for_backlog(ranked: Sequence[Estimate], backlog: int) -> Estimate | None:
    """Return the worker for the first of `backlog` bulk images, or None if it should wait for one to have room.

    A slower worker gets it unless the better ones would finish the whole backlog sooner.
    """
    for place, worker in enumerate(ranked):
        if worker.has_room:
            sooner = sum(_count_finished(better, worker.finish_s) for better in ranked[:place])
            return worker if sooner < backlog else None
    return None


def _count_finished(worker: Estimate, within_s: float) -> float:
    """Return how many more images `worker` could finish in `within_s`."""
    spare_s = within_s - worker.finish_s
    if spare_s <= 0:
        return 0
    encodes = worker.lanes * (1 + spare_s // worker.round_s) - worker.ahead % worker.lanes
    uploads = 1 + spare_s // worker.upload_s if worker.upload_s else math.inf
    return min(encodes, uploads)


def count_useful_images(workers: Sequence[Estimate]) -> int:
    """Return the concurrency needed to saturate `workers`."""
    images_per_s = sum(worker.lanes / worker.round_s for worker in workers)
    slowest_s = max((worker.round_s for worker in workers), default=0.0)
    assigned = BULK_ROUNDS_MAX * sum(worker.lanes for worker in workers)
    return assigned + round(images_per_s * min(slowest_s, BACKLOG_MAX_S))


def late_at(assignment: Assignment, fastest_upload_s: float) -> float:
    """Return the time at which to send a hedged request to another worker."""
    estimate = assignment.estimate
    if assignment.uploaded_at is None:
        return assignment.started_at + LATE_UPLOAD_FACTOR * fastest_upload_s + LATE_BULK_S
    if estimate.is_tiled:  # Its images differ too much in time to be late. It is replaced once it stops advancing.
        return math.inf
    allowed_s = LATE_FACTOR * (estimate.finish_s - estimate.upload_s)
    if assignment.load.is_bulk:
        return assignment.uploaded_at + allowed_s + LATE_BULK_S
    return assignment.uploaded_at + (allowed_s + LATE_S if estimate.is_timed else LATE_UNTIMED_S)


def take_back_at(assignment: Assignment, local: Estimate) -> float:
    """Return the time at which to hedge locally, or infinity if the local encoder is busy, unmeasured or tiled."""
    if local.is_tiled or not (local.has_free_lane and local.is_timed):
        return math.inf
    if assignment.estimate.is_trial and not assignment.load.is_bulk:
        return assignment.started_at
    return assignment.started_at + assignment.estimate.finish_s + LOCAL_HEDGE_FRACTION * local.finish_s
