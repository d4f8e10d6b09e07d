"""Gives an image to the worker that will finish it first, which is this node or another member.

An interactive image is assigned at once. Bulk images are assigned in turn, each when a suitable worker has room for it,
so a worker that joins, slows down or fails during a job affects only a few of them. If a worker refuses, fails or is
late, the image also goes to the next one, and the first result wins. That holds for the local encoder too.
`worker_choice.py` has the rules. An image is refused once no worker could finish it while its caller waits.

Leases still allow only one encode per cluster (`lease_table.py`). Either this node has claimed the lease, or the
member does so in its own lookup.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from ....common.tasks import offload_if_large, start_call
from ....common.transfer_progress import TransferProgress, follow_progress, limit_silence
from ....compat import aio
from ....protocol import messages
from ....protocol.errors import (
    ClusterOverloaded,
    EncoderBusy,
    EncoderOverloaded,
    EncoderUnavailable,
    ImageError,
    StaysHere,
)
from ....protocol.features import Source
from ....protocol.keys import QueryKey, digest_of
from ...peers.peers import NO_OFFER, DelegatedResult
from ...peers.work_sharing import worker_choice
from ...peers.work_sharing.offer_poller import OFFER_AGE_MAX_S, POLL_INTERVAL_S, SILENCE_MAX_S, OfferPoller
from ...peers.work_sharing.offer_table import Assignment, DelegationPolicy, Estimate, Load, OfferTable
from ..results import FoundFeatures, Request
from ..tickets import Callers, Ticket
from .encoder_queue import BULK_WAITING_MAX, EncoderQueue, build_late_error

if TYPE_CHECKING:
    from ....common.stats import Stats
    from ....protocol.keys import FeatureKey
    from ...discovery.node_id import NodeId
    from ...peers.peer_selector import PeerSelector
    from .race import RaceState

# How long to retry while no member accepts the image. The whole lookup stays below the client's 30 s timeout.
ACCEPT_TIMEOUT_S = 20.0
# How long a member may take once the image has arrived, unless its caller waits longer (as in `query.py`).
ENCODE_TIMEOUT_S = 120.0
# For a tiled encoder, that timeout limits silence, and this one the total. A Raspberry Pi may have 16 images queued.
TILED_TIMEOUT_S = 3600.0
BUSY_PAUSE_S = 0.1
FAILED_PAUSE_S = 2.0
LATE_PAUSE_S = 10.0
STALL_POLL_S = 1.0
TIMER_MIN_S = 0.001  # A shorter timer may fire before the clock has advanced.
# While images wait, a member that does not run the encoder is asked again this often, since it may be loading it.
JOINER_POLL_S = 3.0
# If no member can encode, retrying soon is pointless.
NO_ENCODER_RETRY_S = 60.0

_Outcome: TypeAlias = FoundFeatures | ImageError | EncoderUnavailable | None


class LocalWorker(NamedTuple):
    """The local encoder, as an alternative to delegation."""

    state: RaceState
    encode: Callable[[RaceState, Ticket], Coroutine[Any, Any, FoundFeatures]]
    offers_until: float
    """The deadline for offers while the local encoder has a free lane."""
    offers_wait_s: float = math.inf
    """How long after the request's start that is."""


class NoWorker(EncoderUnavailable):
    """None of the other members that this node can reach runs the encoder."""


@dataclass(slots=True)
class _Job:
    """One image and the attempts to encode it."""

    key: FeatureKey
    image: bytes
    min_fidelity: float
    is_leased: bool
    load: Load
    local: LocalWorker | None
    started_at: float
    """When the search for a worker began. Waiting for earlier images of a backlog moves it forward."""
    ticket: Ticket
    callers: Callers
    attempts: dict[asyncio.Task[_Outcome], Assignment] = field(default_factory=dict)
    not_before: dict[NodeId, float] = field(default_factory=dict)
    """The earliest retry times of the workers that have the image or have refused it."""
    last_error: EncoderUnavailable | None = None
    overload: EncoderOverloaded | None = None
    """The latest refusal by a worker that had no time for the image."""
    is_local_late: bool = False

    @property
    def queue(self) -> EncoderQueue | None:
        return None if self.local is None else self.local.state.queue


@dataclass(slots=True)
class _Backlog:
    """The bulk images of one encoder that have no worker yet. The oldest holds `turn`."""

    count: int = 0
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    had_workers_at: float = -math.inf


class Delegator:
    """Selects a worker for each image and, if that is another member, sends the image to it."""

    def __init__(
        self,
        selector: PeerSelector,
        *,
        policy: DelegationPolicy,
        is_secured: bool,
        accepts: Callable[..., bool],
        now: Callable[[], float],
        stats: Stats,
        record_refusal: Callable[[str], None],
    ) -> None:
        """Use `accepts(payload, min_fidelity=...)` to validate the payloads that members return.

        `record_refusal` receives the reason if an image is refused before any worker has seen it.
        """
        self._selector = selector
        self._me = selector.me
        self._is_enabled = policy is not DelegationPolicy.NEVER
        self._delegates_for_speed = policy is DelegationPolicy.ALWAYS or (
            policy is DelegationPolicy.AUTO and is_secured
        )
        self._accepts = accepts
        self._now = now
        self._stats = stats
        self._record_refusal = record_refusal
        self._offers = OfferTable(selector.me, selector.costs)
        self._poller = OfferPoller(selector.peers, self._offers, now)
        self._backlogs: dict[bytes, _Backlog] = {}
        self._transfers: dict[Assignment, TransferProgress] = {}  # One for each image that a member has.
        self._progress = TransferProgress()  # The same, for all members together.
        self._room_freed = asyncio.Event()
        self._late_attempts: dict[asyncio.Task[_Outcome], None] = {}  # The encoder's queue bounds these.

    async def close(self) -> None:
        """Cancel in-flight offer requests, and the local attempts that nobody waits for."""
        for task in self._late_attempts:
            task.cancel()
        await asyncio.gather(*self._late_attempts, return_exceptions=True)
        await self._poller.close()

    def prefetch_offers(self, load: Load, queue: EncoderQueue) -> None:
        """Request offers in the background from the members that may beat `queue`, while the lookup proceeds."""
        if self._delegates_for_speed:
            self._request_offers(load, queue)

    def suggest_window(self, encoder: bytes, queue: EncoderQueue | None) -> int:
        """Return the recommended concurrency of a bulk job."""
        return worker_choice.count_useful_images(self._estimate_all(Load(encoder, 0, is_bulk=True), queue))

    async def survey_workers(
        self, key: FeatureKey, load: Load, queue: EncoderQueue | None, needed_by: float
    ) -> list[Estimate]:
        """Return the workers in the order in which they would get an image, or none if a member's offer is missing.

        Members count even if this node would not delegate for speed, because its client then tries them itself.
        """
        if not self._is_enabled:
            return [] if queue is None else [self.estimate_local(load, queue)]
        asked = self._request_offers(load, None)
        await self._poller.wait(list(filter(self._selector.is_available, asked)), load.encoder, needed_by)
        now = self._now()
        if not all(self._offers.latest(node, load.encoder, now - OFFER_AGE_MAX_S) for node in asked):
            return []
        workers = worker_choice.rank_workers(self._estimate_all(load, queue), self._me, key.digest, needed_by - now)
        if not self._delegates_for_speed:
            workers.sort(key=lambda worker: worker.node != self._me)
        return workers

    async def encode(
        self, request: Request, image: bytes, *, local: LocalWorker | None = None, is_leased: bool = False
    ) -> FoundFeatures:
        """Return the features of `image` from a member or from `local`. With `is_leased`, a member claims no lease.

        Raises:
            ImageError: If the image is invalid.
            EncoderUnavailable: If the `local` encoder fails, or there is none and no member encodes the image in time.
            EncoderOverloaded: If no worker has time for the image. `ClusterOverloaded` rules out other nodes too.
            Abandoned: If the callers leave while the image waits for the local encoder.
        """
        ticket = request.options.ticket
        if local is not None and not self._is_enabled:
            try:
                return await local.encode(local.state, ticket)
            except EncoderOverloaded as error:
                raise ClusterOverloaded(str(error), error.retry_after_s) from None
        if not self._is_enabled:
            raise StaysHere("--delegate never keeps images on this node", retry_after_s=NO_ENCODER_RETRY_S)
        load = Load(request.key.encoder.digest, len(image), request.is_bulk)
        min_fidelity = request.options.min_fidelity
        callers = ticket.callers or Callers()
        job = _Job(request.key, image, min_fidelity, is_leased, load, local, self._now(), ticket, callers)
        try:
            if job.queue is not None and (callers.have_left or not self._may_share(job)):
                self._assign(job, self.estimate_local(load, job.queue))
            elif request.is_bulk:
                with follow_progress(partial(self._find_latest_progress, job)):
                    await self._assign_in_turn(job)
            while True:
                if not job.attempts:
                    self._assign(job, (await self._wait_for_workers(job))[0])
                timeout_s = self._withdraw_if_due(job) if callers.have_left else self._hedge_if_late(job)
                await self._wait_for_change(job, timeout_s)
                if (found := self._collect_outcomes(job)) is not None:
                    return found
        finally:
            for task, assignment in tuple(job.attempts.items()):
                if job.is_local_late and assignment.estimate.node == self._me:
                    self._let_finish(job, task)
                else:
                    self._end_attempt(job, task)

    # -- choosing a worker --------------------------------------------------------------------------------------

    def _may_share(self, job: _Job) -> bool:
        """Return whether the policy lets a member have the image.

        A node whose encoder has stalled cannot encode. One that has never returned a result may just be loading.
        """
        if job.queue is None or self._delegates_for_speed:
            return True
        return job.queue.stalled_s > 0 and job.queue.has_encoded

    def _find_latest_progress(self, job: _Job) -> float:
        """Return when any worker last advanced with the images for which a backlog waits."""
        local_at = -math.inf if job.queue is None else job.queue.progress.last_at()
        return max(local_at, self._progress.last_at())

    async def _assign_in_turn(self, job: _Job) -> None:
        """Assign a bulk image once the earlier ones have been assigned and a suitable worker has room."""
        backlog = self._backlogs.setdefault(job.load.encoder, _Backlog())
        if backlog.count >= BULK_WAITING_MAX:
            raise EncoderBusy(f"{BULK_WAITING_MAX} bulk images are waiting for a worker, which is the limit")
        backlog.count += 1
        try:
            async with backlog.turn:
                while True:
                    job.started_at = max(job.started_at, backlog.had_workers_at)
                    workers = await self._wait_for_workers(job)
                    backlog.had_workers_at = self._now()
                    if (worker := worker_choice.choose_for_backlog(workers, backlog.count)) is not None:
                        self._assign(job, worker)
                        return
                    self._room_freed.clear()
                    with suppress(TimeoutError):
                        async with aio.timeout(BUSY_PAUSE_S):
                            await self._room_freed.wait()
        finally:
            backlog.count -= 1
            if not backlog.count:
                del self._backlogs[job.load.encoder]

    async def _wait_for_workers(self, job: _Job) -> list[Estimate]:
        """Return the workers for `job`, best first. Raises `EncoderUnavailable` if none can be expected in time."""
        encoder, until = job.load.encoder, math.inf
        asked = list(filter(self._selector.is_available, self._request_offers(job.load, job.queue)))
        if job.local is not None and self.estimate_local(job.load, job.local.state.queue).has_free_lane:
            until = job.local.offers_until
            if not any(self._selector.costs.responds_within(node, job.local.offers_wait_s) for node in asked):
                asked = []
        await self._poller.wait(asked, encoder, until)
        while not (workers := self._rank_workers(job)):
            self._check_overload(job)
            self._check_prospects(job)
            await asyncio.sleep(BUSY_PAUSE_S)
            # A server that has just restarted makes no offer until its model has loaded.
            members = self._list_members()
            nodes = self._offers.peers_to_query(self._now(), members, encoder, no_offer_ttl_s=OFFER_AGE_MAX_S)
            self._poller.refresh(nodes, encoder)
            await self._poller.wait(nodes, encoder, until)
        return workers

    def _check_overload(self, job: _Job) -> None:
        """Raise `ClusterOverloaded` if `job`, which no worker accepts now, has no time to wait for one."""
        error = job.overload
        finish_s = min((each.finish_s for each in self._list_willing(job)), default=None)
        if error is None and finish_s is not None:
            error = build_late_error(finish_s, job.callers.needed_by - self._now())
            self._record_refusal(str(error))
        if error is not None:
            raise ClusterOverloaded(str(error), error.retry_after_s)
        if job.callers.have_left:
            raise ClusterOverloaded("no member has room for an image that nobody waits for")

    def _check_prospects(self, job: _Job) -> None:
        """Raise `EncoderUnavailable` unless a member may still accept `job` within `ACCEPT_TIMEOUT_S`."""
        error: EncoderUnavailable = NoWorker("no reachable member runs the encoder", NO_ENCODER_RETRY_S)
        for node in self._list_members():
            offer = self._offers.latest(node, job.load.encoder, job.started_at - OFFER_AGE_MAX_S)
            if offer is NO_OFFER:
                continue
            if offer is not None and job.load.is_bulk and not offer.accepts_bulk:
                reason = f"{self._selector.peers.name(node)} runs the encoder, but with --accept-bulk never"
                error = StaysHere(reason, NO_ENCODER_RETRY_S)  # The client must not try that node itself.
            elif max(self._now(), job.not_before.get(node, 0.0)) < job.started_at + ACCEPT_TIMEOUT_S:
                return
            elif offer is not None or self._selector.is_available(node):
                error = EncoderUnavailable("all members that run the encoder are at capacity")
        raise job.last_error or error

    def _request_offers(self, load: Load, queue: EncoderQueue | None) -> list[NodeId]:
        """Ask the members that might get an image for their offers, and return those members."""
        now, members = self._now(), self._list_members()
        if load.is_bulk:
            nodes = self._offers.peers_to_query(now, members, load.encoder, no_offer_ttl_s=JOINER_POLL_S)
        else:
            limit_s = math.inf if queue is None else worker_choice.time_to_beat_s(self.estimate_local(load, queue))
            nodes = self._offers.peers_to_query(now, members, load.encoder, limit_s) if limit_s else []
        self._poller.refresh(nodes, load.encoder)
        return nodes

    def _list_members(self) -> list[NodeId]:
        """Return the members that may make an offer. A congested link fails the health test, but carries images."""
        peers = self._selector.peers
        return [node for node in peers.peer_ids() if not peers.is_unreachable(node)]

    def _list_willing(self, job: _Job) -> list[Estimate]:
        """Return the workers that have room for `job`, and that neither have it nor have just refused it."""
        now = self._now()
        return [each for each in self._estimate_all(job.load, job.queue) if job.not_before.get(each.node, 0) <= now]

    def _may_be_in_time(self, job: _Job, worker: Estimate) -> bool:
        """Return whether to try `worker`. Only the first may be one that will probably refuse the image."""
        patience_s = job.callers.needed_by - self._now()
        if job.overload is not None:
            return worker_choice.is_in_time(worker, patience_s if patience_s < math.inf else 0.0)
        if worker_choice.is_in_time(worker, patience_s) or not worker.is_timed:
            return True
        return worker_choice.is_cheap_to_ask(worker)

    def _rank_workers(self, job: _Job) -> list[Estimate]:
        """Return the workers that accept `job` now, best first. One that has failed or stalled is a last resort."""
        now = self._now()
        workers = [each for each in self._list_willing(job) if self._may_be_in_time(job, each)]
        reliable = [each for each in workers if not self._offers.is_avoided(now, each.node, job.load.encoder)]
        reliable = [each for each in reliable if not self._has_stopped(job, each.node)]
        return worker_choice.rank_workers(reliable or workers, self._me, job.key.digest, job.callers.needed_by - now)

    def _estimate_all(self, load: Load, queue: EncoderQueue | None) -> list[Estimate]:
        now = self._now()
        offers = {} if queue is None else {self._me: queue.make_offer(self._me, load.nbytes)}
        for node in self._selector.peers.peer_ids():
            offer = self._offers.latest(node, load.encoder, now - OFFER_AGE_MAX_S)
            if offer and offer.free_bytes >= max(1, load.nbytes) and (offer.accepts_bulk or not load.is_bulk):
                offers[node] = offer
        return list(map(self._penalize_if_slow, self._offers.estimate(now, load, offers)))

    def _penalize_if_slow(self, worker: Estimate) -> Estimate:
        if worker.node == self._me or self._selector.is_available(worker.node):
            return worker
        return replace(worker, finish_s=worker_choice.SLOW_MEMBER_FACTOR * worker.finish_s)

    def estimate_local(self, load: Load, queue: EncoderQueue) -> Estimate:
        return self._offers.estimate(self._now(), load, {self._me: queue.make_offer(self._me, load.nbytes)})[0]

    # -- attempts -----------------------------------------------------------------------------------------------

    def _assign(self, job: _Job, worker: Estimate) -> None:
        assignment = self._offers.record_start(self._now(), job.load, worker)
        job.not_before[worker.node] = math.inf
        job.attempts[start_call(self._attempt(job, assignment))] = assignment

    async def _wait_for_change(self, job: _Job, timeout_s: float) -> None:
        """Wait until an attempt ends, a caller joins or leaves, or `timeout_s` passes."""
        changed = asyncio.get_running_loop().create_future()
        with job.callers.watch(lambda: None if changed.done() else changed.set_result(None)):
            await asyncio.wait([*job.attempts, changed], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)

    def _withdraw_if_due(self, job: _Job) -> float:
        """Leave an abandoned image to the members that have it, or return the delay until the next check.

        The local queue notices a departure by itself.
        """
        for assignment in job.attempts.values():
            node = assignment.estimate.node
            is_due = self._now() >= worker_choice.withdraw_at(assignment)
            if node == self._me or not is_due:
                return BUSY_PAUSE_S
        raise ClusterOverloaded("the image was left to a member, because nobody waits for it")

    def _hedge_if_late(self, job: _Job) -> float:
        """Start a hedged attempt if the latest one is overdue, and return the delay until the next check."""
        if not self._may_share(job):
            return STALL_POLL_S
        now, encoder, assignment = self._now(), job.load.encoder, next(reversed(job.attempts.values()))
        node, remaining_s = assignment.estimate.node, assignment.started_at + assignment.estimate.finish_s - now
        check_at = now + min(POLL_INTERVAL_S, max(BUSY_PAUSE_S, remaining_s))
        may_take_back = self._me not in job.not_before and not (job.load.is_bulk and encoder in self._backlogs)
        if job.queue is not None and may_take_back:
            local = self.estimate_local(job.load, job.queue)
            check_at = min(check_at, worker_choice.take_back_at(assignment, local))
            if check_at <= now:
                self._assign(job, local)
                return BUSY_PAUSE_S
        if node != self._me:
            self._poller.refresh([node], encoder)
        has_stopped = self._has_stopped(job, node)
        fastest_upload_s = self._offers.fastest_upload_s(assignment.upload_bytes, assignment.started_at)
        late_at = worker_choice.late_at(assignment, fastest_upload_s)
        if now < late_at and not has_stopped:
            return max(TIMER_MIN_S, min(check_at, late_at) - now)
        self._request_offers(job.load, None if self._me in job.not_before else job.queue)
        for worker in self._rank_workers(job):
            if worker.is_timed or assignment.estimate.is_timed or has_stopped:  # Otherwise, both may be loading.
                if job.load.is_bulk:
                    self._offers.avoid(node, encoder, now + LATE_PAUSE_S)
                job.is_local_late |= node == self._me
                self._assign(job, worker)
                break
        return BUSY_PAUSE_S

    def _has_stopped(self, job: _Job, node: NodeId) -> bool:
        """Return whether the worker `node` has fallen silent or its encoder has stalled."""
        if job.queue is not None and node == self._me:
            return job.queue.stalled_s > 0
        since = self._now() - SILENCE_MAX_S
        if (offer := self._offers.latest(node, job.load.encoder, since)) is not None:
            return offer.is_stalled
        # Offers are late on a link that is full of images. A second copy would only fill it further.
        transfers = (progress for each, progress in self._transfers.items() if each.estimate.node == node)
        return not any(progress.last_at() >= since for progress in transfers)

    def _collect_outcomes(self, job: _Job) -> FoundFeatures | None:
        """Return the features from a finished attempt, if any, and record the failures."""
        for task in [task for task in job.attempts if task.done()]:
            node = self._end_attempt(job, task).estimate.node
            outcome = task.result()
            if isinstance(outcome, FoundFeatures):
                return outcome
            if isinstance(outcome, EncoderOverloaded):
                reason = str(outcome) if node == self._me else f"{self._selector.peers.name(node)} reported: {outcome}"
                job.overload = EncoderOverloaded(reason, outcome.retry_after_s)
            elif not isinstance(outcome, ImageError):
                self._record_failure(job, node, outcome)
            elif job.queue is None:
                raise outcome
            elif self._me not in job.not_before:  # This node may have a decoder or the memory that the member lacks.
                self._assign(job, self.estimate_local(job.load, job.queue))
        return None

    def _record_failure(self, job: _Job, node: NodeId, error: EncoderUnavailable | None) -> None:
        pause_s, reason = FAILED_PAUSE_S, "did not respond"
        if error is not None:
            pause_s, reason = max(BUSY_PAUSE_S, error.retry_after_s), f"reported: {error}"
        job.last_error = EncoderUnavailable(f"{self._selector.peers.name(node)} {reason}", retry_after_s=pause_s)
        job.not_before[node] = self._now() + pause_s
        self._offers.avoid(node, job.load.encoder, job.not_before[node])

    def _let_finish(self, job: _Job, task: asyncio.Task[_Outcome]) -> None:
        """Leave a late local attempt running, as a member would.

        If it were canceled, a slow encoder would never be timed, and a stalled one would look idle.
        """
        self._late_attempts[task] = None
        task.add_done_callback(self._late_attempts.pop)
        task.add_done_callback(partial(self._end_attempt, job))

    def _end_attempt(self, job: _Job, task: asyncio.Task[_Outcome]) -> Assignment:
        task.cancel()
        assignment = job.attempts.pop(task)
        self._offers.record_finish(self._now(), assignment)
        self._room_freed.set()
        return assignment

    async def _attempt(self, job: _Job, assignment: Assignment) -> _Outcome:
        """Return the worker's features, a member's error, or None if a member gives no usable response."""
        node = assignment.estimate.node
        if job.local is not None and node == self._me:
            try:
                return await job.local.encode(job.local.state, job.ticket._replace(sender=self._me))
            except EncoderOverloaded as error:
                if not self._may_share(job):
                    raise
                return error.with_traceback(None)

        patience_s = (
            job.callers.needed_by - self._now() - assignment.estimate.upload_s - self._selector.costs.fetch_s(node)
        )
        timeout_s = ENCODE_TIMEOUT_S
        for needed_by in job.ticket.needed_by, job.callers.needed_by:
            if needed_by < math.inf:
                timeout_s = max(timeout_s, needed_by - self._now())
        if not job.ticket.image_digest:
            job.ticket = job.ticket._replace(image_digest=await offload_if_large(len(job.image), digest_of, job.image))
        request = messages.Encode(
            job.key.packed,
            job.ticket.image_digest,
            messages.to_ms(max(timeout_s, TILED_TIMEOUT_S) if assignment.estimate.is_tiled else timeout_s),
            job.min_fidelity,
            is_leased=job.is_leased,
            is_query=isinstance(job.key, QueryKey),
            is_bulk=job.load.is_bulk,
            patience_ms=0 if patience_s == math.inf else messages.to_ms(patience_s),
            camera=job.ticket.camera,
            draw=job.ticket.draw,
        )
        progress = self._transfers[assignment] = TransferProgress()
        try:
            with self._progress.follow(progress.last_at), follow_progress(progress.last_at), progress.collect():
                sending = self._send(assignment, request, job.image)
                result = await (limit_silence(sending, timeout_s) if assignment.estimate.is_tiled else sending)
        except TimeoutError:
            return None
        finally:
            del self._transfers[assignment]
        if not isinstance(result, DelegatedResult):
            return result
        if not self._accepts(result.payload, min_fidelity=job.min_fidelity):
            return None
        self._stats.delegated_out += 1
        source = Source.ENCODER if result.is_new else Source.PEER
        return FoundFeatures(result.payload, source, result.node, was_delegated=True)

    async def _send(
        self, assignment: Assignment, request: messages.Encode, image: bytes
    ) -> DelegatedResult | ImageError | EncoderUnavailable | None:
        def record_upload() -> None:
            self._offers.record_upload(self._now(), assignment)
            self._room_freed.set()

        with follow_progress(partial(self._offers.advanced_at, assignment)):
            return await self._selector.peers.encode(assignment.estimate.node, request, image, record_upload)
