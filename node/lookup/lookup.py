"""The path of a feature request through the node. Read this file first.

1. Check memory.
2. If an identical request is in flight, share its result (single-flight).
3. Check the disk.
4. Query the key's replicas on the hash ring, then other nodes that have the key, then the cloud (`search.py`).
5. If none responds soon enough, encode the image, unless another node is already encoding it. After an upgrade, the
   first request converts old features instead if a conversion is configured (`conversion_fallback.py`). If this node
   cannot encode or is much slower than another, it delegates the image (`delegation.py`).
6. Replicate the features and respond.

A failed step falls through to the next. With an image, steps 4 and 6 may take only a fraction of the encode time
(`peers/cost.py`, `docs/waiting.md`). Without an image, the lookup can end in a miss. That requires a response from
every node that may hold the key, so steps 3 and 4 are retried while one is unresponsive (`inconclusive.py`).

`batch.py` handles multi-key lookups, and `coordinator.py` handles puts and deletes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from ...common.tasks import aside
from ...protocol import payload as payloads
from ...protocol.errors import EncoderUnavailable, ImageError
from ...protocol.features import Source
from ...protocol.texts import is_text
from ..eviction.policy import NO_FACTS, Facts
from ..peers.stream_ids import StreamIds
from ..peers.streams import Streams
from .batch import Batch
from .coordinator import Coordinator, Persistence
from .everywhere import similar_everywhere
from .found import Asker, FoundFeatures, Reach
from .here import Here
from .memory_reader import MemoryReader
from .prefetch_feed import PrefetchFeed
from .search import Question, Search
from .search_many import SearchMany
from .similar import Likeness, Similar
from .stand_ins import StandIns
from .unanswered import NAMED_MAX, RETRY_S, Overwritten, Unanswered, patiently

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from ...common.stats import Stats
    from ...protocol.keys import FeatureKey
    from ...protocol.payload import Label, Payload
    from ..access_log import AccessLog
    from ..peers.lease_coordinator import LeaseDesk
    from ..peers.peer_selector import Neighbourhood
    from ..placement.copies import Copies
    from ..store.tiers import Tiers
    from ..validity.admission import Validity
    from .delegation import Delegation
    from .keeping import Keeping

# The encoder is considered idle after this long without a request.
IDLE_S = 2.0
LOOKS_MAX = 8  # Immediate attempts to find a key that keeps being overwritten.


class Encoder(Protocol):
    """The local encoder, which runs outside the event loop."""

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        """Return the features of `image` with shape (tokens, dim). Cancellation stops the encoder if possible.

        Raises `ImageError` for an invalid image, or `EncoderUnavailable` if the encoder cannot run now.
        """

    @property
    def is_finishing(self) -> bool:
        """Whether a canceled encode is still running and would delay the next one."""


class Lookup:
    """Serves a node's feature requests from its tiers, its peers or its encoder."""

    def __init__(
        self,
        *,
        name: str,
        store: Tiers,
        neighbourhood: Neighbourhood,
        desk: LeaseDesk,
        copies: Copies,
        streams: Streams,
        keeping: Keeping,
        validity: Validity,
        persistence: Persistence,
        encoder: Encoder | None,
        delegation: Delegation | None = None,
        now: Callable[[], float],
        stats: Stats,
        pack: Callable[..., Payload] = payloads.encode,
        on_asked: Callable[[str, bytes], None] = lambda stream, key: None,
        doubt: Callable[[], Unanswered | None] = lambda: None,
    ) -> None:
        """Assemble the read and write paths.

        Args:
            pack: Quantizes the encoder's output. Simulations replace it.
            on_request: Called with the stream and key of each request, to train the prefetcher.
            isolation_error: Returns an error if there may be members that this node does not know or cannot reach.
        """
        self._pack = pack
        self._name = name
        self._store = store
        self._neighbourhood = neighbourhood
        self._costs = neighbourhood.costs
        self._desk = desk
        self._search = Search(neighbourhood, desk, store, name=name, now=now)
        self._copies = copies
        self._keeping = keeping
        self._validity = validity
        self._versions = validity.versions
        self._order = validity.order
        self.doubt = doubt
        self._here = Here(store, name)
        self.likeness = Likeness(store)
        self._encoder = encoder
        self._delegation = delegation
        self._stand_ins = StandIns(validity.conversions, store, name)
        self._converts = len(validity.conversions) > 0
        self._now = now
        self._stats = stats
        self._feed = PrefetchFeed(streams.asked, on_asked)
        self._encoding = 0
        self._encoding_for_users = 0
        self._served = asyncio.Event()  # Set while no image from a local client is being encoded.
        self._served.set()
        self._image_at = 0.0  # The time of the last request that might need the encoder.
        self._flights: dict[object, asyncio.Task[FoundFeatures | None]] = {}
        self._streams = StreamIds()
        batch = Batch(
            self._here,
            store=store,
            search=SearchMany(neighbourhood, wants=validity.may_answer, now=now),
            keeping=keeping,
            order=validity.order,
            streams=self._streams,
            doubt=doubt,
            now=now,
            stats=stats,
        )
        self._coordinator = coordinator = Coordinator(
            store=store,
            neighbourhood=neighbourhood,
            copies=copies,
            keeping=keeping,
            validity=validity,
            persistence=persistence,
            streams=self._streams,
            doubt=doubt,
            now=now,
            stats=stats,
        )
        self.get_many = batch.get
        self.put, self.forget = coordinator.put, coordinator.forget
        self.make_durable, self.flush = coordinator.make_durable, coordinator.flush

    # -- get ----------------------------------------------------------------------------------------------------

    async def get(
        self,
        key: FeatureKey,
        image: bytes | None = None,
        *,
        reach: Reach = Reach.ANY,
        min_fidelity: float = -1.0,
        stream: str | None = None,
        may_stand_in: bool = True,
        patience_s: float | None = None,
        asker: Asker = Asker.USER,
    ) -> FoundFeatures | None:
        """Return the features of `key`. On a miss, encode `image`, or return None if there is no image.

        Args:
            stream: The camera or client that sent the request.
            allow_conversion: Whether an older encoder's features may be converted (`FoundFeatures.converted_from`).
            wait_s: How long to wait for unresponsive nodes. None selects the default.

        Raises:
            ImageError: If `image` is needed but invalid.
            EncoderUnavailable: If `image` is needed but no node can encode it.
            InconclusiveMiss: If there is no image and a node that may hold the key has not responded after `wait_s`.
        """
        self._stats.requests += 1
        if stream is not None:
            self._feed.report(stream, (key.packed,))
        if (found := self._here.in_memory(key, min_fidelity)) is not None:
            return self._count(found)
        may_stand_in = may_stand_in and self._converts  # Normalize the flag so that equivalent requests coalesce.
        attempt = partial(self._look, key, image, reach, min_fidelity, stream, may_stand_in, asker)
        return self._count(await patiently(attempt, patience_s, self._now))

    async def _look(
        self,
        key: FeatureKey,
        image: bytes | None,
        reach: Reach,
        min_fidelity: float,
        stream: str | None,
        may_stand_in: bool,
        asker: Asker,
    ) -> FoundFeatures | None:
        """Check memory, and then start or join a single-flight lookup. Retry a miss that raced with a write."""
        for _ in range(LOOKS_MAX):
            if (found := self._here.in_memory(key, min_fidelity)) is not None:
                return found
            stamp = self._order.stamp_of(key)  # A request must not join a lookup that began before the last write.
            flight = (key.packed, stamp, image is not None, reach, min_fidelity, may_stand_in)
            if (task := self._flights.get(flight)) is not None:
                self._stats.coalesced += 1
            else:
                self._image_at = self._now() if image is not None else self._image_at
                facts = self._streams.facts(stream)
                task = asyncio.ensure_future(self._find(key, image, reach, min_fidelity, may_stand_in, facts, asker))
                self._flights[flight] = task
                task.add_done_callback(partial(self._landed, flight))
            # Shield the task, so that the other callers and the cache still get the result if one caller cancels.
            found = await asyncio.shield(task)
            if found is not None or self._order.stamp_of(key) == stamp:
                return found
        raise Overwritten

    def memory_reader(self, access_log: AccessLog | None = None) -> MemoryReader[Any]:
        """Create a reader through which a fast path serves memory hits without calling `get`."""
        return MemoryReader(self._store, self._versions, self._stats, self._feed, access_log)

    async def _find(
        self,
        key: FeatureKey,
        image: bytes | None,
        reach: Reach,
        min_fidelity: float,
        may_stand_in: bool = True,
        facts: Facts = NO_FACTS,
        asker: Asker = Asker.USER,
    ) -> FoundFeatures | None:
        """Resolve a memory miss from disk, peers or the cloud, or by conversion or encoding (steps 3 to 6)."""
        started, label = self._now(), self._keeping.label_for_fill(key)
        if (found := await self._here.on_disk(key, min_fidelity, facts)) is not None:
            return found
        if (queued_image := self._stand_ins.renewals.pop(key)) is not None:
            image, may_stand_in = image or queued_image, False  # This is the second request, so encode now.
        accepts = partial(self._validity.may_answer, min_fidelity=min_fidelity)
        state = Question(key, accepts, reach, started, self.ahead, facts=facts)
        delegator = self._delegation if asker is Asker.USER and reach is not Reach.LOCAL else None

        async def compute() -> FoundFeatures:
            assert image is not None
            if may_stand_in and (converted := await self._stand_in(key, min_fidelity)) is not None:
                self._stand_ins.renewals.add(key, image)
                return converted
            encode = partial(self._encode, key, image, min_fidelity, state, asker, label)
            if delegator is None:
                return await encode()
            return await delegator.encode_soonest(
                key,
                image,
                min_fidelity,
                own_s=self._costs.encode_s(state.ahead),
                offers_until=started + self._costs.patience_s(state.ahead),
                is_leased=state.granted_by is not None,
                here=encode,
            )

        if image is None or not self._can_encode(key):
            found, miss_error = await self._search_all(state)
            if found is None and may_stand_in:
                found = await self._stand_in(key, min_fidelity)
            if found is None and image is not None:
                delegated = self._delegated(key, image, min_fidelity, delegator, self._cannot_encode(key, miss_error))
                found = await self._here.sooner_on_disk(delegated, key, min_fidelity, facts)
            if found is None and miss_error is not None:
                raise miss_error
        elif reach is Reach.LOCAL or asker is Asker.LESSEE:
            found = await compute()
        else:
            if delegator is not None:
                delegator.ask_ahead(key.encoder.digest, self._costs.encode_s(state.ahead))
            try:
                found = await self._search.find_or_make(state, compute)
            except EncoderUnavailable as error:
                found = await self._delegated(key, image, min_fidelity, delegator, error)
        if found is not None and (found.source is Source.PEER or found.was_delegated):
            self._keeping.keep(found.payload, started, cost_s=self._now() - started, facts=facts)
        return found

    async def _delegated(
        self, key: FeatureKey, image: bytes, min_fidelity: float, delegation: Delegation | None, why: EncoderUnavailable
    ) -> FoundFeatures:
        """Encode `image` on another member. On failure, raise `EncoderUnavailable` that includes `local_error`."""
        if delegation is None:
            raise why
        try:
            return await delegation.encode(key, image, min_fidelity)
        except EncoderUnavailable as error:
            raise type(error)(f"{why}; {error}", min(why.retry_after_s, error.retry_after_s)) from error

    async def _search_all(self, question: Question) -> tuple[FoundFeatures | None, Unanswered | None]:
        """Search peers and the cloud. Return the features, if any, and the error to raise if a miss is inconclusive."""
        miss_error = self._here.disk_doubt(question.key)
        if question.reach is Reach.LOCAL:
            return None, miss_error
        miss_error = miss_error or self.doubt()
        try:
            found = await self._search.find(question)
        except Unanswered as error:
            return None, error
        if found is None and question.reach is Reach.ANY:
            miss_error = miss_error or self._here.cloud_doubt(question.key)
        return found, miss_error or self.doubt()  # Members may have become unreachable during the search.

    def _cannot_encode(self, key: FeatureKey, doubt: Unanswered | None) -> EncoderUnavailable:
        """Build the error for a miss on a key whose encoder this node does not run."""
        local_reason = f"this node does not run {self._versions.registry.shown(key.encoder)}"
        unreachable = self._neighbourhood.peers.away()
        if doubt is None and not unreachable:
            return EncoderUnavailable(f"no node holds these features, and {local_reason}", retry_after_s=60)
        reasons = [str(doubt)] if doubt is not None else []
        reasons += [f"unreachable: {', '.join(unreachable[:NAMED_MAX])}"] if unreachable else []
        return EncoderUnavailable(
            f"no reachable node holds these features, and {local_reason}; {'; '.join(reasons)}",
            retry_after_s=60 if doubt is None or doubt.is_lasting else RETRY_S,
        )

    def _can_encode(self, key: FeatureKey) -> bool:
        """Return whether this node runs the encoder of `key`."""
        return self._encoder is not None and key.encoder == self._versions.registry.own

    @property
    def ahead(self) -> int:
        """The number of images that the encoder must finish before a new one, including a canceled one."""
        if self._encoder is None:
            return 0
        return self._encoding or int(self._encoder.is_finishing)

    async def _encode(
        self, key: FeatureKey, image: bytes, min_fidelity: float, question: Question, asker: Asker, label: Label
    ) -> FoundFeatures:
        """Encode `image` locally, and then quantize, store and replicate its features."""
        assert self._encoder is not None
        began = self._now()
        queue_depth = self.ahead
        is_local = asker is Asker.USER
        self._count_encoding(1, is_local)
        try:
            array = await self._encoder.encode(image)
        except Exception:
            self._stats.encode_failures += 1
            raise
        finally:
            self._count_encoding(-1, is_local)
        elapsed_s = self._now() - began
        if not is_text(image):  # Texts encode much faster and would skew the estimate for images.
            self._costs.encoded(elapsed_s, queue_depth)
        self._stats.encodes += 1
        default_fidelity = payloads.FIDELITY_OF_VECTOR if len(array) == 1 else payloads.FIDELITY_USUAL
        payload = self._pack(array, key, min_fidelity=max(min_fidelity, default_fidelity)).labelled(label)
        self._keeping.keep(payload, question.started, is_new=True, cost_s=elapsed_s, facts=question.facts)
        question.made()
        if question.reach is not Reach.LOCAL:
            await self._copies.leave_soon(payload, question.started, self._costs.copy_wait_s(queue_depth))
        return FoundFeatures(payload, Source.ENCODER, self._name)

    def _count_encoding(self, more: int, is_users: bool) -> None:
        """Add `delta` to the number of in-flight encodes, and signal when none is for a local client."""
        self._encoding += more
        self._encoding_for_users += more * is_users
        if self._encoding_for_users:
            self._served.clear()
        else:
            self._served.set()

    async def users_are_served(self) -> None:
        """Wait until no image from a local client is being encoded."""
        await self._served.wait()

    async def _stand_in(self, key: FeatureKey, min_fidelity: float) -> FoundFeatures | None:
        """Return valid features converted from an older encoder's, or None if there are none."""
        found = await self._stand_ins.find(key, min_fidelity)
        if found is None or not self._validity.is_sound(found.payload):
            return None
        self._stats.converted += 1
        return found

    @property
    def has_stand_ins(self) -> bool:
        """Whether any images that were served by conversion are waiting to be encoded."""
        return len(self._stand_ins.renewals) > 0

    async def renew(self) -> None:
        """Encode the images that were served by conversion, one at a time, while the encoder is idle."""
        while not self._encoding and self._now() - self._image_at >= IDLE_S:
            if (waiting := self._stand_ins.renewals.take()) is None:
                return
            with contextlib.suppress(ImageError, EncoderUnavailable):
                await self._find(*waiting, Reach.ANY, -1.0, may_stand_in=False)

    def _landed(self, flight: object, task: asyncio.Task[FoundFeatures | None]) -> None:
        """Remove a completed lookup from the single-flight table."""
        del self._flights[flight]
        if not task.cancelled():
            task.exception()  # Retrieve the exception, or asyncio would log it if all callers have canceled.

    def _count(self, found: FoundFeatures | None) -> FoundFeatures | None:
        """Count `found` as a hit or a miss and return it. Newly encoded features count as a miss."""
        if found is None or found.source is Source.ENCODER:
            self._stats.misses += 1
        else:
            self._stats.hits[found.source] += 1
        return found

    # -- has ----------------------------------------------------------------------------------------------------

    async def has(
        self, key: FeatureKey, *, reach: Reach = Reach.ANY, patience_s: float | None = None
    ) -> tuple[Source, str] | None:
        """Return the tier and the name of a node that holds `key`, or None, without transferring the features.

        Raises `InconclusiveMiss` if a node that may hold the key has not responded after `wait_s`.
        """
        return await patiently(partial(self._has, key, reach), patience_s, self._now)

    async def _has(self, key: FeatureKey, reach: Reach) -> tuple[Source, str] | None:
        """Check each tier in `scope` for `key` once. See `locate`."""
        packed = key.packed
        if self._store.peek(packed) is not None:
            return Source.MEMORY, self._name
        if self._store.is_on_disk(packed):
            return Source.DISK, self._name
        miss_error = self._here.disk_doubt(key)
        if reach is not Reach.LOCAL:
            miss_error = miss_error or self.doubt()
            try:
                if (node := await self._search.who_has(packed)) is not None:
                    return Source.PEER, self._neighbourhood.peers.name(node)
            except Unanswered as error:
                miss_error = error
        if reach is Reach.ANY:
            exists = await self._store.is_in_cloud(packed)
            if exists and self._validity.may_reject_cloud(key):
                exists = True if await self._store.get_from_cloud(packed) is not None else None
            if exists:
                return Source.CLOUD, self._name
            miss_error = miss_error or (self._here.cloud_doubt(key) if exists is None else None)
        if reach is not Reach.LOCAL:
            miss_error = miss_error or self.doubt()  # Members may have become unreachable during the search.
        if miss_error is not None:
            raise miss_error
        return None

    async def similar(self, payload: Payload, count: int, *, reach: Reach, patience_s: float) -> Similar:
        """Return the `count` images most similar to `payload`, on this node or in the cluster depending on `scope`."""
        if reach is Reach.LOCAL:
            mean = await aside(payload.nbytes, payload.mean)
            return await self.likeness.to(payload.key.packed, mean, count, patience_s)
        return await similar_everywhere(self.likeness, self._neighbourhood, payload, count, patience_s)

    async def current_stamp(self, key: FeatureKey) -> int:
        """Return the stamp of the current value of `key`, or the stamp that a fill would get."""
        if key.packed not in self._store and not self._order.stamp_of(key):
            with contextlib.suppress(Unanswered):  # The value may have outlived its tombstone.
                await self._find(key, None, Reach.ANY, -1.0, may_stand_in=False)
        return self._keeping.label_for_fill(key).stamp

    def peek(self, key: FeatureKey) -> FoundFeatures | None:
        """Return the features of `key` if they are in memory, without recording a request or an access."""
        payload = self._store.peek(key.packed)
        return None if payload is None else FoundFeatures(payload, Source.MEMORY, self._name)

    async def close(self) -> None:
        """Cancel background work."""
        self._feed.close()
        await self.likeness.close()
        await self._coordinator.close()
        await self._copies.close()
        if self._delegation is not None:
            await self._delegation.close()
