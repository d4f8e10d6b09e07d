"""Computes the features that this node lacks, and stores the result: steps 5 and 6 of `lookup.py`.

Features are converted from an older encoder's (`conversion_fallback.py`), encoded here, or encoded by a member that
would finish sooner (`delegation.py`). The local encoder races against the peers and the cloud (`race.py`).
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from ....protocol import payload as payloads
from ....protocol.errors import EncoderBusy, EncoderOverloaded, EncoderUnavailable
from ....protocol.features import Source
from ....protocol.noted_arrays import get_note
from ....protocol.pixel_uploads import is_pixel_upload
from ...peers.inconclusive import LISTED_NODES_MAX, RETRY_S, InconclusiveMiss
from ...peers.work_sharing.offer_table import BULK_ROUNDS_MAX, Load
from ...tiers.tiered_store import DISK_TIMEOUT_S
from ..results import FoundFeatures, LookupScope, Request, Requester
from ..tickets import Abandoned, Ticket
from ..tier_search import Tiers, TierSearch
from .conversion_fallback import ConversionFallback
from .delegation import LocalWorker, NoWorker
from .race import EncodeRace, RaceState

if TYPE_CHECKING:
    from ....common.stats import RequestObserver, Stats
    from ....protocol.keys import FeatureKey
    from ....protocol.payload import Payload
    from ...peers.replication.replicator import Replicator
    from ...peers.work_sharing.lease_coordinator import LeaseCoordinator
    from ...writes.fills import FillGate
    from ..flights import Search
    from .delegation import Delegator
    from .encoder_queue import EncoderQueue


class MissHandler:
    """Converts, encodes or delegates the image of a request that has missed memory and the disk."""

    def __init__(
        self,
        tiers: Tiers,
        *,
        leases: LeaseCoordinator,
        replicator: Replicator,
        fill_gate: FillGate,
        find_queue: Callable[[bytes], EncoderQueue | None],
        delegator: Delegator,
        stats: Stats,
        observer: RequestObserver,
        pack: Callable[..., Payload] = payloads.encode,
    ) -> None:
        """`find_queue` returns the local encoder with a digest. `pack` quantizes its output; simulations replace it."""
        self.conversions = ConversionFallback(tiers.validity.conversions, tiers.store, tiers.name)
        self._name = tiers.name
        self._store = tiers.store
        self._tiers = tiers
        self._peers = tiers.selector.peers
        self._writer = tiers.writer
        self._validity = tiers.validity
        self._versions = tiers.validity.versions
        self._order = tiers.validity.order
        self._now = tiers.now
        self._race = EncodeRace(
            tiers.selector, leases, tiers.store, accepts=tiers.validity.may_serve, name=tiers.name, now=tiers.now
        )
        self._replicator = replicator
        self._fill_gate = fill_gate
        self._find_queue = find_queue
        self._delegator = delegator
        self._stats = stats
        self._observer = observer
        self._pack = pack
        self._encoding = 0
        self._last_image_at = 0.0

    @property
    def idle_s(self) -> float:
        """The time since the last request that might need the encoder, or 0 during an encode."""
        return 0.0 if self._encoding else self._now() - self._last_image_at

    def record_image(self) -> None:
        """Note that a request with an image has missed memory."""
        self._last_image_at = self._now()

    def runs(self, encoder: bytes) -> bool:
        """Return whether this node runs `encoder`, and therefore races it against the peers and the cloud."""
        return self._find_queue(encoder) is not None

    def fetch_wait_s(self, encoder: bytes) -> float | None:
        """Return how long peers may delay an image for `encoder`, or None if this node does not run it."""
        queue = self._find_queue(encoder)
        return None if queue is None else queue.costs.fetch_wait_s(queue.depth)

    def suggest_window(self, encoder: bytes) -> int:
        """Return the recommended concurrency of a bulk job for `encoder`."""
        return self._delegator.suggest_window(encoder, self._find_queue(encoder))

    def disk_budget_s(self, request: Request) -> float:
        """Return how long a disk read may take while it advances. With an image, that is the time of an encode."""
        if request.image is None or (queue := self._find_queue(request.key.encoder.digest)) is None:
            return math.inf
        return max(DISK_TIMEOUT_S, queue.costs.encode_s(queue.depth) or math.inf)

    async def retry_when_idle(self, search: Search, request: Request) -> FoundFeatures | None:
        """Repeat `search` once the encoder is idle, because all callers have left while the image was queued."""
        while request.image is not None and (queue := self._find_queue(request.key.encoder.digest)) is not None:
            with contextlib.suppress(Abandoned):
                async with queue.wait_until_idle(request.image, request.options.ticket):
                    return await search(request)
        raise self._no_encoder_error(request.key, None)

    def resume_conversion(self, request: Request) -> None:
        """If an earlier request got converted features, give its image to `request`, which then gets exact ones."""
        if (image := self.conversions.queue.pop(request.key)) is not None:
            request.image = request.image or image
            request.allow_conversion = False

    async def race_with_encoder(self, request: Request, image: bytes) -> FoundFeatures:
        """Return the features from a peer, the cloud or an encoder, whichever delivers first. Check `runs` before."""
        queue = self._find_queue(request.key.encoder.digest)
        assert queue is not None
        queue_depth = queue.depth
        if request.is_bulk:
            queue_depth += BULK_ROUNDS_MAX * queue.lanes
        state = RaceState(request, image, queue, queue_depth)
        if request.options.scope is LookupScope.LOCAL or request.requester is Requester.LESSEE:
            return await self._compute(state)
        if request.may_delegate:
            self._delegator.prefetch_offers(Load(request.key.encoder.digest, len(image), request.is_bulk), queue)
        try:
            return await self._race.find_or_compute(state, self._compute)
        except EncoderOverloaded:  # The delegator has tried the members that may have the image.
            raise
        except EncoderUnavailable as error:
            return await self._delegate(request, image, error)

    async def convert_or_delegate(self, request: Request, search: TierSearch) -> FoundFeatures | None:
        """After a miss, convert older features or have a member encode the image. Return None if neither works."""
        if (converted := await self._convert(request)) is not None:
            return converted
        key, options = request.key, request.options
        if request.image is None:
            return None
        miss_error = search.unanswered().get(key)
        delegated = self._delegate(request, request.image, self._no_encoder_error(key, miss_error))
        return await self._tiers.race_with_disk(delegated, key, options)

    def keep(self, found: FoundFeatures, request: Request) -> None:
        """Cache another member's result. If it is new, upload it too: that member may have no cloud, or may leave."""
        # A worker replicates its result before it responds, so the search may find a replica first, even on this node.
        is_new = found.was_delegated or (request.awaits_member and found.is_cluster_hit)
        is_cached = self._is_worth_caching(found, request.since)
        if is_cached:
            hints = request.options.hints._replace(cost_ms=1000 * (self._now() - request.started))
            if is_new:
                self._writer.store(found.payload, request.started, hints=hints)
            else:
                self._writer.store_hits([found.payload], request.started, hints, request.options.is_awaited)
        if is_new and not found.is_hit_on_worker:  # The encode was this node's own.
            self._observer.on_stored(request.key, is_from_peer=False)
        if is_new and found.converted_from is None and (is_cached or request.key.packed in self._store):
            self._store.cloud.add_fill(found.payload, is_delegated=True)

    def _is_worth_caching(self, found: FoundFeatures, since: int) -> bool:
        """Return whether `found` is another member's stored entry, or an admissible fill that it has computed."""
        if found.was_delegated and found.source is Source.ENCODER:
            return self._fill_gate.admits(found.payload.key, found.payload, since)
        return found.source is Source.PEER and since >= self._order.horizon  # No write has come and gone meanwhile.

    async def _compute(self, state: RaceState) -> FoundFeatures:
        """Convert old features, or else encode the image here or on a member that would finish sooner."""
        request = state.request
        if (converted := await self._convert(request)) is not None:
            self.conversions.queue.add(request.key, state.image)
            return converted
        if not request.may_delegate:
            return await self._encode(state, request.options.ticket)
        request.awaits_member = True
        local = LocalWorker(state, self._encode, state.fetch_until, state.fetch_until - request.started)
        # A bulk image waits for its worker, so its lease may be granted later.
        is_leased = state.granted_by is not None or request.is_bulk
        return await self._delegator.encode(request, state.image, local=local, is_leased=is_leased)

    async def _encode(self, state: RaceState, ticket: Ticket) -> FoundFeatures:
        """Encode the image here and store its quantized features. Replicate them unless the scope is local.

        Features that `FillGate` rejects are returned, but not stored.
        """
        request, options, queue = state.request, state.request.options, state.queue
        began, queue_depth = self._now(), queue.depth
        self._encoding += 1
        try:
            array = await queue.encode(state.image, ticket)
        except (Abandoned, EncoderOverloaded):
            raise
        except Exception:
            self._stats.encode_failures += 1
            raise
        finally:
            self._encoding -= 1
        elapsed_s = self._now() - began
        if ticket.is_bulk:  # Its wait in the queue must not make the entry look expensive to the eviction policy.
            elapsed_s = queue.costs.encode_s(0) or elapsed_s
        self._stats.encodes += 1
        default_fidelity = payloads.choose_fidelity(array)
        min_fidelity = max(options.min_fidelity, default_fidelity)
        payload = self._pack(array, request.key, min_fidelity=min_fidelity, note=get_note(array))
        payload = payload.with_entry_version(request.entry_version)
        if is_pixel_upload(state.image):
            payload = payload.as_of_pixels()
        if not self._fill_gate.admits(payload.key, payload, request.since):
            state.is_discarded = True
            state.mark_encoded()
            return FoundFeatures(payload, Source.ENCODER, self._name)
        self._writer.store(payload, request.started, is_new=True, cost_s=elapsed_s, hints=options.hints)
        state.mark_encoded()
        if options.scope is not LookupScope.LOCAL:
            wait_s = queue.costs.replication_wait_s(self._tiers.selector.replicas_of(payload.key.packed), queue_depth)
            await self._replicator.replicate_in_background([payload], request.started, wait_s)
        return FoundFeatures(payload, Source.ENCODER, self._name)

    async def _convert(self, request: Request) -> FoundFeatures | None:
        """Return valid features converted from an older encoder's, if there are any and `request` allows them."""
        if not request.allow_conversion:
            return None
        found = await self.conversions.find(request.key, request.options.min_fidelity)
        if found is None or not self._validity.is_valid(found.payload):
            return None
        self._stats.converted += 1
        return found

    async def _delegate(self, request: Request, image: bytes, local_error: EncoderUnavailable) -> FoundFeatures:
        """Encode `image` on another member. On failure, raise `EncoderUnavailable` that includes `local_error`."""
        if not request.may_delegate:
            raise local_error
        try:
            return await self._delegator.encode(request, image)
        except EncoderOverloaded:
            raise
        except EncoderUnavailable as error:
            if isinstance(error, NoWorker) and isinstance(local_error, EncoderBusy):
                raise local_error from None  # This node does run the encoder, so its full queue is the only reason.
            reasons = f"{str(local_error).removesuffix('.')}; {error}"
            raise type(error)(reasons, min(local_error.retry_after_s, error.retry_after_s)) from error

    def _no_encoder_error(self, key: FeatureKey, miss_error: InconclusiveMiss | None) -> EncoderUnavailable:
        """Build the error for a miss on a key whose encoder this node does not run."""
        local_reason = f"this node does not run {self._versions.registry.display_name(key.encoder)}"
        if self._versions.table.list_refused(key.encoder.name):
            local_reason += " (its earlier weights have been invalidated, so start a node with the new ones)"
        unreachable = self._peers.describe_unreachable()
        if miss_error is None and not unreachable:
            return EncoderUnavailable(f"no node holds these features, and {local_reason}", retry_after_s=60)
        reasons = [str(miss_error)] if miss_error is not None else []
        reasons += [f"unreachable: {', '.join(unreachable[:LISTED_NODES_MAX])}"] if unreachable else []
        return EncoderUnavailable(
            f"no reachable node holds these features, and {local_reason}; {'; '.join(reasons)}",
            retry_after_s=60 if miss_error is None or miss_error.is_persistent else RETRY_S,
        )
