"""THE STORY: how one request for features is answered. The file to read first.

    get   1. look in memory
          2. if an equal request is under way, share its answer
          3. look on disk
          4. ask elsewhere (`search.py`): the holders that the ring names, then other nodes that have the key, then the
             cloud
          5. if none of them answers soon enough, encode the image, unless another node is encoding it; the first time
             after an upgrade, convert old features instead, where a map was given for that (`stand_ins.py`). Where this
             node cannot encode, or would take much longer than another, that one gets the image (`delegation.py`)
          6. copy the features to their owner and its replica, and answer

A step that fails leads to the next one. With an image, steps 4 and 6 may take only a small share of the time that step
5 takes (`peers/cost.py`, `docs/waiting.md`). Without one, the last answer is None: nobody has the features. That needs
an answer from every node that may have them, so steps 3 and 4 are repeated while one of them is silent
(`found.py`).

`batch.py` answers for many images at once, and `coordinator.py` puts and forgets features.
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

# The encoder counts as idle when no request has needed it for so long.
IDLE_S = 2.0
LOOKS_MAX = 8  # Immediate attempts to find a key that keeps being overwritten.


class Encoder(Protocol):
    """The local encoder. Runs outside the event loop."""

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        """Features (tokens, dim); ImageError for a bad image, EncoderUnavailable when it cannot run now.

        When it is cancelled, the encoder stops if it can.
        """

    @property
    def is_finishing(self) -> bool:
        """Whether it is still encoding a cancelled image, for which the next one must wait."""


class Lookup:
    """Answers requests for features on one node."""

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
        """`pack` quantises the encoder's output; simulations replace it.

        `on_asked` is called with each stream's requests before they are answered: prefetching learns from them.
        `doubt` says why there may be members that this node does not know of, or cannot reach.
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
        self.were_used = self.memory_reader().record_shared_hits
        self._encoding = 0
        self._encoding_for_users = 0
        self._served = asyncio.Event()  # set while no image of this node's users is being encoded
        self._served.set()
        self._image_at = 0.0  # when the last request came that might need the encoder
        self._flights: dict[object, asyncio.Task[FoundFeatures | None]] = {}
        self._streams = streams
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
        """The features of `key`, or None when nobody holds them and there is no `image` to encode.

        Where a map was given for that, they may be converted from old features (`FoundFeatures.converted_from`). Raises
        ImageError or EncoderUnavailable when `image` had to be encoded and could not be. `stream` names the camera or
        program that makes the request. Without an image, Unanswered if, after `patience_s`, some nodes that may have
        the features have not answered; None is the usual patience.
        """
        self._stats.requests += 1
        if stream is not None:
            self._feed.report(stream, (key.packed,))
        if (found := self._here.in_memory(key, min_fidelity)) is not None:
            return self._count(found)
        may_stand_in = may_stand_in and self._converts  # so that equal requests still share
        look = partial(self._look, key, image, reach, min_fidelity, stream, may_stand_in, asker)
        return self._count(await patiently(look, patience_s, self._now))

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
        """Look in memory, and then everywhere, together with equal requests."""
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
            # Shielded: when one caller gives up, the others and the cache still get the answer.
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
        started, label = self._now(), self._keeping.label_for_fill(key)
        if (found := await self._here.on_disk(key, min_fidelity, facts)) is not None:
            return found
        if (waiting := self._stand_ins.renewals.pop(key)) is not None:
            image, may_stand_in = image or waiting, False  # the second request: encode now
        wants = partial(self._validity.may_answer, min_fidelity=min_fidelity)
        question = Question(key, wants, reach, started, self.ahead, facts=facts)
        delegation = self._delegation if asker is Asker.USER and reach is not Reach.LOCAL else None

        async def make() -> FoundFeatures:
            assert image is not None
            if may_stand_in and (old := await self._stand_in(key, min_fidelity)) is not None:
                self._stand_ins.renewals.add(key, image)
                return old
            encode = partial(self._encode, key, image, min_fidelity, question, asker, label)
            if delegation is None:
                return await encode()
            return await delegation.encode_soonest(
                key,
                image,
                min_fidelity,
                own_s=self._costs.encode_s(question.ahead),
                offers_until=started + self._costs.patience_s(question.ahead),
                is_leased=question.granted_by is not None,
                here=encode,
            )

        if image is None or not self._can_encode(key):
            found, doubt = await self._search_all(question)
            if found is None and may_stand_in:
                found = await self._stand_in(key, min_fidelity)
            if found is None and image is not None:
                making = self._delegated(key, image, min_fidelity, delegation, self._cannot_encode(key, doubt))
                found = await self._here.sooner_on_disk(making, key, min_fidelity, facts)
            if found is None and doubt is not None:
                raise doubt
        elif reach is Reach.LOCAL or asker is Asker.LESSEE:
            found = await make()
        else:
            if delegation is not None:
                delegation.ask_ahead(key.encoder.digest, self._costs.encode_s(question.ahead))
            try:
                found = await self._search.find_or_make(question, make)
            except EncoderUnavailable as error:
                found = await self._delegated(key, image, min_fidelity, delegation, error)
        if found is not None and (found.source is Source.PEER or found.was_delegated):
            self._keeping.keep(found.payload, started, cost_s=self._now() - started, facts=facts)
        return found

    async def _delegated(
        self, key: FeatureKey, image: bytes, min_fidelity: float, delegation: Delegation | None, why: EncoderUnavailable
    ) -> FoundFeatures:
        """The features that another member makes, since this node cannot; EncoderUnavailable also says `why`."""
        if delegation is None:
            raise why
        try:
            return await delegation.encode(key, image, min_fidelity)
        except EncoderUnavailable as error:
            raise type(error)(f"{why}; {error}", min(why.retry_after_s, error.retry_after_s)) from error

    async def _search_all(self, question: Question) -> tuple[FoundFeatures | None, Unanswered | None]:
        """The features from another node or the cloud; without any, why some node may have them nevertheless."""
        doubt = self._here.disk_doubt(question.key)
        if question.reach is Reach.LOCAL:
            return None, doubt
        doubt = doubt or self.doubt()
        try:
            found = await self._search.find(question)
        except Unanswered as unanswered:
            return None, unanswered
        if found is None and question.reach is Reach.ANY:
            doubt = doubt or self._here.cloud_doubt(question.key)
        return found, doubt or self.doubt()  # again: members may have been lost meanwhile

    def _cannot_encode(self, key: FeatureKey, doubt: Unanswered | None) -> EncoderUnavailable:
        """The error for an image whose features were not found, and whose encoder runs elsewhere, if anywhere."""
        here = f"this node does not run {self._versions.registry.shown(key.encoder)}"
        away = self._neighbourhood.peers.away()
        if doubt is None and not away:
            return EncoderUnavailable(f"nobody holds these features, and {here}", retry_after_s=60)
        reasons = [str(doubt)] if doubt is not None else []
        reasons += [f"away: {', '.join(away[:NAMED_MAX])}"] if away else []
        return EncoderUnavailable(
            f"no node that answers holds these features, and {here}; {'; '.join(reasons)}",
            retry_after_s=60 if doubt is None or doubt.is_lasting else RETRY_S,
        )

    def _can_encode(self, key: FeatureKey) -> bool:
        """Whether this node runs the encoder that `key` names."""
        return self._encoder is not None and key.encoder == self._versions.registry.own

    @property
    def ahead(self) -> int:
        """How many images the encoder must finish before a new one, a cancelled one included."""
        if self._encoder is None:
            return 0
        return self._encoding or int(self._encoder.is_finishing)

    async def _encode(
        self, key: FeatureKey, image: bytes, min_fidelity: float, question: Question, asker: Asker, label: Label
    ) -> FoundFeatures:
        assert self._encoder is not None
        began = self._now()
        ahead = self.ahead
        is_users = asker is Asker.USER
        self._count_encoding(1, is_users)
        try:
            array = await self._encoder.encode(image)
        except Exception:
            self._stats.encode_failures += 1
            raise
        finally:
            self._count_encoding(-1, is_users)
        took_s = self._now() - began
        if not is_text(image):  # which takes much less time, and would pass for what a picture takes
            self._costs.encoded(took_s, ahead)
        self._stats.encodes += 1
        usual = payloads.FIDELITY_OF_VECTOR if len(array) == 1 else payloads.FIDELITY_USUAL
        payload = self._pack(array, key, min_fidelity=max(min_fidelity, usual)).labelled(label)
        self._keeping.keep(payload, question.started, is_new=True, cost_s=took_s, facts=question.facts)
        question.made()
        if question.reach is not Reach.LOCAL:
            await self._copies.leave_soon(payload, question.started, self._costs.copy_wait_s(ahead))
        return FoundFeatures(payload, Source.ENCODER, self._name)

    def _count_encoding(self, more: int, is_users: bool) -> None:
        self._encoding += more
        self._encoding_for_users += more * is_users
        if self._encoding_for_users:
            self._served.clear()
        else:
            self._served.set()

    async def users_are_served(self) -> None:
        """Wait until no image of this node's users is being encoded."""
        await self._served.wait()

    async def _stand_in(self, key: FeatureKey, min_fidelity: float) -> FoundFeatures | None:
        found = await self._stand_ins.find(key, min_fidelity)
        if found is None or not self._validity.is_sound(found.payload):
            return None
        self._stats.converted += 1
        return found

    @property
    def has_stand_ins(self) -> bool:
        """Whether images that were answered with old features wait for the encoder."""
        return len(self._stand_ins.renewals) > 0

    async def renew(self) -> None:
        """Encode the images that were answered with old features, one by one, while no request needs the encoder."""
        while not self._encoding and self._now() - self._image_at >= IDLE_S:
            if (waiting := self._stand_ins.renewals.take()) is None:
                return
            with contextlib.suppress(ImageError, EncoderUnavailable):
                await self._find(*waiting, Reach.ANY, -1.0, may_stand_in=False)

    def _landed(self, flight: object, task: asyncio.Task[FoundFeatures | None]) -> None:
        del self._flights[flight]
        if not task.cancelled():
            task.exception()  # retrieved, or asyncio would log it when every caller has gone

    def _count(self, found: FoundFeatures | None) -> FoundFeatures | None:
        if found is None or found.source is Source.ENCODER:
            self._stats.misses += 1
        else:
            self._stats.hits[found.source] += 1
        return found

    # -- has ----------------------------------------------------------------------------------------------------

    async def has(
        self, key: FeatureKey, *, reach: Reach = Reach.ANY, patience_s: float | None = None
    ) -> tuple[Source, str] | None:
        """Where `key` is, and the name of a node that holds it; None when nobody does. Moves no features.

        Unanswered as for `get`.
        """
        return await patiently(partial(self._has, key, reach), patience_s, self._now)

    async def _has(self, key: FeatureKey, reach: Reach) -> tuple[Source, str] | None:
        packed = key.packed
        if self._store.peek(packed) is not None:
            return Source.MEMORY, self._name
        if self._store.is_on_disk(packed):
            return Source.DISK, self._name
        doubt = self._here.disk_doubt(key)
        if reach is not Reach.LOCAL:
            doubt = doubt or self.doubt()
            try:
                if (node := await self._search.who_has(packed)) is not None:
                    return Source.PEER, self._neighbourhood.peers.name(node)
            except Unanswered as unanswered:
                doubt = unanswered
        if reach is Reach.ANY:
            is_there = await self._store.is_in_cloud(packed)
            if is_there and self._validity.may_reject_cloud(key):
                is_there = True if await self._store.get_from_cloud(packed) is not None else None
            if is_there:
                return Source.CLOUD, self._name
            doubt = doubt or (self._here.cloud_doubt(key) if is_there is None else None)
        if reach is not Reach.LOCAL:
            doubt = doubt or self.doubt()  # again: members may have been lost meanwhile
        if doubt is not None:
            raise doubt
        return None

    async def similar(self, payload: Payload, count: int, *, reach: Reach, patience_s: float) -> Similar:
        """The `count` pictures whose features are nearest to `payload`, on this node or also on other members."""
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
        """The features of `key` if this node has them in memory; counts neither as a request nor as a use."""
        payload = self._store.peek(key.packed)
        return None if payload is None else FoundFeatures(payload, Source.MEMORY, self._name)

    async def close(self) -> None:
        """Cancel what still goes on after answers."""
        self._feed.close()
        await self.likeness.close()
        await self._coordinator.close()
        await self._copies.close()
        if self._delegation is not None:
            await self._delegation.close()
