"""Answers the questions of peers: at once from memory, a little later from disk, and not when it is too late.

No answer waits for another node, except for Await and Encode, which ask for just that. After a start, a question for
what is not in memory waits until the disk has opened; Claim does not, since its sender has the image and can encode it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Coroutine, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from ...protocol import delta, messages, payload
from ...protocol.connection import BATCH_BYTES_MAX, LARGE_BYTES
from ...protocol.errors import CorruptPayload, EncoderUnavailable, RemoteProtocolError
from ...protocol.given import DIM_MAX
from ...protocol.keys import DIGEST_BYTES, PACKED_KEY_BYTES
from ...protocol.readers import readable, understandable
from ...protocol.refusals import refusal
from ..peers.leases import Busy, Grant
from ..store.tiers import DISK_TIMEOUT_S
from ..validity.write_order import Write
from .answer import Answer, batch
from .delegated import is_new

if TYPE_CHECKING:
    from ...common.stats import Stats
    from ...protocol.messages import Hello, Message
    from ...protocol.payload import Payload
    from ..lookup.keeping import Keeping
    from ..lookup.similar import Likeness
    from ..members.gossip import Gossip
    from ..members.journal import Journal
    from ..members.write_sync import WriteSync
    from ..peers.lease_coordinator import LeaseDesk
    from ..store.tiers import Tiers
    from ..validity.versions import Versions
    from .delegated import DelegatedImages

# How long to wait for the disk to open when the peer does not say how long it waits.
OPENING_TIMEOUT_S = 2.0
# Keys of a batch to read from disk at a time.
READS_TOGETHER = 16


_MISSING = Answer(messages.Missing())
# For the peer this is no answer. "Missing" would be one: it might then tell its user that nobody has the features.
_NOT_OPEN = Answer(messages.Refused("the disk has not opened yet"))
_FOUND = messages.Found()
_DIFFERENCE = messages.Difference()


class Responder:
    """Answers the requests of all peers; RemoteProtocolError for one that no correct peer sends."""

    def __init__(
        self,
        *,
        store: Tiers,
        keeping: Keeping,
        desk: LeaseDesk,
        gossip: Gossip,
        journal: Journal,
        versions: Versions,
        stats: Stats,
        now: Callable[[], float],
        heard_state: Callable[[messages.State], None],
        sync: WriteSync,
        activity: Callable[[], messages.Activity],
        likeness: Likeness,
        delegated: DelegatedImages | None = None,
        is_cloud: bool = False,
    ) -> None:
        """`is_cloud`: this is a cloud node, which has no members."""
        self._store = store
        self._keeping = keeping
        self._desk = desk
        self._gossip = gossip
        self._journal = journal
        self._versions = versions
        self._stats = stats
        self._now = now
        self._heard_state = heard_state
        self._is_cloud = is_cloud
        self._sync = sync
        self._activity = activity
        self._likeness = likeness
        self.delegated = delegated

    def answer(self, peer: Hello, request: Message, blob: memoryview) -> Answer | Coroutine[Any, Any, Answer]:
        """The answer to a `request` of `peer` with its `blob`; a coroutine when it must wait, for the disk mostly."""
        if self._is_cloud and request.kind not in messages.TO_CLOUD_NODE:
            raise RemoteProtocolError(f"{type(request).__name__}: this is a cloud node, which has no members")
        match request:
            case messages.Get():
                if request.key not in self._store and not self._store.is_disk_open:
                    return self._once_open(request.left_ms, lambda: self._get(peer, request))
                return self._get(peer, request)
            case messages.Claim():
                return self._claim(peer, request)
            case messages.Await():
                return self._await(peer, request)
            case messages.Release():
                return Answer(messages.Done(int(self._desk.release(request.key, peer.id))))
            case messages.BatchGet():
                keys = _checked(request.keys)
                if not self._store.is_disk_open and any(key not in self._store for key in keys):
                    return self._once_open(request.left_ms, lambda: self._batch(peer, keys, request.left_ms))
                return self._batch(peer, keys, request.left_ms)
            case messages.Has():
                keys, encoders = _checked(request.keys), _checked(request.encoders, {DIGEST_BYTES})
                if not self._store.is_disk_open and any(key not in self._store for key in keys):
                    return self._once_open(request.left_ms, lambda: self._held(keys, encoders))
                return self._held(keys, encoders)
            case messages.Put():
                return self._put(peer, request, blob)
            case messages.Forget():
                return self._forget(request)
            case messages.Remove():
                names = _checked(request.names, {PACKED_KEY_BYTES, DIGEST_BYTES})
                return Answer(self._keeping.apply_legacy_delete(names, request.stamp, request.by or peer.name))
            case messages.Apply():
                names = _checked(request.names, {PACKED_KEY_BYTES, DIGEST_BYTES})
                applied = self._keeping.apply(Write(names, request.stamp, request.previous, request.deleted_by))
                self._sync.mark_received(peer.id, request.stamp)
                return Answer(applied)
            case messages.GetTombstones():
                page, rows = self._sync.respond(peer.id, request)
                return Answer(page, (rows,), len(rows))
            case messages.Ping():
                return Answer(messages.Ack(self._gossip.digest(), self._store.used_bytes))
            case messages.GetState():
                return Answer(understandable(self._gossip.state(), peer))
            case messages.State():
                self._heard_state(request)
                return Answer(messages.Done(1))
            case messages.RemovedSums() | messages.RemovedPart():
                return Answer(self._sync.respond_to_legacy(request))
            case messages.GetKeys():
                listed, coded = self._journal.answer(request.has)
                return Answer(listed, (coded,), len(coded))
            case messages.GetActivity():
                return Answer(self._activity())
            case messages.FindAlike():
                return self._alike(request, blob)
            case messages.HowSoon():
                return Answer(_MISSING.message if self.delegated is None else self.delegated.how_soon(request.encoder))
            case messages.Encode() if self.delegated is not None:
                return self._encode(peer, self.delegated, request, blob)
            case messages.Leave():  # `Inbound` tells the roster
                return Answer(messages.Done(1))
            case _:
                raise RemoteProtocolError(f"{type(request).__name__} is not a request")

    async def _once_open(self, left_ms: int, answer: Callable[[], Answer | Coroutine[Any, Any, Answer]]) -> Answer:
        """What `answer` returns when the disk has opened; no answer if that takes longer than the peer waits."""
        if not await self._store.disk_opened(left_ms / 1000 if left_ms else OPENING_TIMEOUT_S):
            return _NOT_OPEN
        answered = answer()
        return answered if isinstance(answered, Answer) else await answered

    def _held(self, keys: Sequence[bytes], encoders: Sequence[bytes]) -> Answer:
        held = [self._has(key) for key in keys]
        # Until the disk has opened after a start, it may hold features of any encoder.
        at_least = 0 if self._store.is_disk_open else messages.HOLDS
        used = [self._versions.registry.uses(encoder) | at_least for encoder in encoders]
        return Answer(messages.Held(bytes([*held, *used])))

    def _has(self, key: bytes) -> bool:
        if key in self._store:
            return True
        self._journal.missed(key)
        return False

    def _get(self, peer: Hello, request: messages.Get | messages.Claim) -> Answer | Coroutine[Any, Any, Answer]:
        held = self._store.get(request.key)
        if held is None:
            if self._store.is_on_disk(request.key):
                return self._get_from_disk(peer, request)
            self._journal.missed(request.key)
            return _MISSING
        return self._found(peer, held, request.begun, request.like)

    async def _get_from_disk(self, peer: Hello, request: messages.Get | messages.Claim) -> Answer:
        held = await self._store.get_from_disk(request.key, self._disk_timeout_s(request.left_ms))
        return self._found(peer, held, request.begun, request.like) if held is not None else _MISSING

    def _claim(self, peer: Hello, request: messages.Claim) -> Answer | Coroutine[Any, Any, Answer]:
        if request.key in self._store:
            return self._get(peer, request)
        (key,) = _checked([request.key])
        self._journal.missed(key)
        match self._desk.claim(key, peer.id, request.encode_ms / 1000):
            case Grant(lease_s):
                return Answer(messages.Granted(round(lease_s * 1000)))
            case Busy(expected_s):
                return Answer(messages.Leased(round(expected_s * 1000)))

    async def _await(self, peer: Hello, request: messages.Await) -> Answer:
        """Wait for another node's encode of a leased key, unless its features have come already."""
        if (held := self._store.get(request.key)) is None:
            await self._desk.wait(request.key, request.left_ms / 1000)
            held = self._store.get(request.key)
        return self._found(peer, held) if held is not None else _MISSING

    @staticmethod
    def _disk_timeout_s(left_ms: int) -> float:
        """How long to wait for the disk: no longer than the peer waits for the answer."""
        return min(DISK_TIMEOUT_S, left_ms / 1000) if left_ms else DISK_TIMEOUT_S

    def _found(
        self, peer: Hello, stored: Payload, begun: messages.Begun | None = None, like: messages.Like | None = None
    ) -> Answer:
        """The payload, or only the part that the peer still lacks, or its difference from one that the peer has."""
        held = readable(stored, peer)
        if held is None:
            return _MISSING
        size = held.nbytes
        if begun is not None and begun.size < size and held.data[: payload.SAME_BYTES] == begun.same:
            self._stats.bytes_out += size - begun.size
            return Answer(messages.Found(begun.size), (held.data[begun.size :],), size - begun.size)
        base = self._store.peek(like.key) if like is not None else None
        if base is not None and like is not None and delta.same(base) == like.same:
            difference = delta.difference(base, held)
            if difference is not None:
                self._stats.bytes_out += len(difference)
                return Answer(_DIFFERENCE, (difference,), len(difference))
        self._stats.bytes_out += size
        return Answer(_FOUND, (held.sendable,), size)

    def _batch(self, peer: Hello, keys: Sequence[bytes], left_ms: int) -> Answer | Coroutine[Any, Any, Answer]:
        held = self._store.peek_many(keys)
        if all(held):
            self._store.memory.uses.note_held(keys)
            return self._batch_of(peer, keys, held)
        self._store.memory.uses.note(keys)
        if any(here is None and self._store.is_on_disk(key) for key, here in zip(keys, held, strict=True)):
            return self._batch_from_disk(peer, keys, held, left_ms)
        return self._batch_of(peer, keys, held)

    async def _batch_from_disk(
        self, peer: Hello, keys: Sequence[bytes], held: list[Payload | None], left_ms: int
    ) -> Answer:
        """Read the keys that memory lacks, until the answer is full or would be too late."""
        late_at = self._now() + left_ms / 1000 if left_ms else math.inf
        total = sum(here.nbytes for here in held if here is not None)
        lacking = [at for at, here in enumerate(held) if here is None and self._store.is_on_disk(keys[at])]
        unread: set[int] = set()
        for first in range(0, len(lacking), READS_TOGETHER):
            batch = lacking[first : first + READS_TOGETHER]
            if total > BATCH_BYTES_MAX or self._now() >= late_at:
                unread.update(batch)
                continue
            timeout_s = min(DISK_TIMEOUT_S, late_at - self._now())
            reads = await asyncio.gather(*(self._store.get_from_disk(keys[at], timeout_s) for at in batch))
            for at, read in zip(batch, reads, strict=True):
                held[at] = read
                total += read.nbytes if read is not None else 0
        return self._batch_of(peer, keys, held, unread)

    def _batch_of(
        self, peer: Hello, keys: Sequence[bytes], held: Sequence[Payload | None], unread: Collection[int] = ()
    ) -> Answer:
        answer = batch(peer, held, unread)
        assert isinstance(answer.message, messages.Batch)
        if messages.NOT_HERE in answer.message.sizes:
            for key, size in zip(keys, answer.message.sizes, strict=True):
                if size == messages.NOT_HERE:
                    self._journal.missed(key)
        self._stats.bytes_out += answer.blob_bytes
        return answer

    async def _encode(
        self, peer: Hello, delegated: DelegatedImages, request: messages.Encode, image: memoryview
    ) -> Answer:
        found = await delegated.encode(request, image)
        if isinstance(found, messages.NotEncoded):
            return Answer(found)
        sent = readable(found.payload, peer)
        if sent is None:
            return Answer(refusal(EncoderUnavailable("the asking node cannot read such features", retry_after_s=60)))
        self._stats.bytes_out += sent.nbytes
        return Answer(messages.Encoded(found.node, is_new(found)), (sent.sendable,), sent.nbytes)

    async def _alike(self, request: messages.FindAlike, blob: memoryview) -> Answer:
        mean = np.frombuffer(blob, "<f4") if len(blob) % 4 == 0 else np.empty(0)
        if not 1 <= len(mean) <= DIM_MAX or not np.isfinite(mean).all():
            raise RemoteProtocolError(f"FindAlike with {len(blob)} bytes that are no mean of tokens")
        # The rest of the time is for the comparison, and the way back.
        found = await self._likeness.to(request.key, mean.astype(np.float32), request.count, request.left_ms / 2000)
        digests, cosines = [digest for digest, _ in found.found], [max(-1.0, cosine) for _, cosine in found.found]
        return Answer(messages.Alike(b"".join(digests), cosines, found.compared, found.unread))

    def _forget(self, request: messages.Forget) -> Answer | Coroutine[Any, Any, Answer]:
        encoders = _checked(request.encoders, {DIGEST_BYTES})
        gone = self._keeping.forget(_checked(request.names, {PACKED_KEY_BYTES, DIGEST_BYTES}))
        return self._forget_encoders(encoders, gone) if encoders else Answer(messages.Done(gone))

    async def _forget_encoders(self, encoders: Sequence[bytes], gone: int) -> Answer:
        for encoder in encoders:
            gone += await self._store.remove_encoder(encoder)
            if self._is_cloud:  # a cloud node lists only the encoders that it has features of
                self._versions.registry.forget(encoder)
        return Answer(messages.Done(gone))

    def _put(self, peer: Hello, request: messages.Put, blob: memoryview) -> Answer | Coroutine[Any, Any, Answer]:
        if len(blob) > LARGE_BYTES:
            return self._put_large(peer, request, blob)
        return self._kept(peer, request, self._parsed(blob), request.age_ms / 1000)

    async def _put_large(self, peer: Hello, request: messages.Put, blob: memoryview) -> Answer:
        """Check a large payload on a thread: peers would take a node that is silent for so long for dead."""
        came_at = self._now()
        given = await asyncio.to_thread(self._parsed, blob)
        return self._kept(peer, request, given, request.age_ms / 1000 + self._now() - came_at)

    def _parsed(self, blob: memoryview) -> Payload:
        try:
            return payload.parse(blob)
        except CorruptPayload:
            self._stats.rejected_payloads += 1
            raise

    def _kept(self, peer: Hello, request: messages.Put, given: Payload, age_s: float) -> Answer:
        self._stats.bytes_in += given.nbytes
        response: messages.Applied | messages.Done = messages.Done(0)
        is_ordered = bool(peer.abilities & messages.ORDERED) and not self._is_cloud
        if is_ordered and request.previous is not None and given.knows:
            response = self._keeping.apply_put(given, request.previous)
            self._sync.mark_received(peer.id, given.knows)
        elif not is_ordered or self._sync.trusts(peer.id):
            response = messages.Done(int(self._keeping.accept(given, max(0.0, age_s), may_be_put=not is_ordered)))
        if response.count:
            self._versions.registry.saw(given)
        return Answer(response)


def _checked(names: Sequence[bytes], lengths: Collection[int] = (PACKED_KEY_BYTES,)) -> Sequence[bytes]:
    """`names`; RemoteProtocolError when there are too many, or one has a wrong length."""
    if len(names) > messages.KEYS_MAX:
        raise RemoteProtocolError(f"{len(names)} keys at once, at most {messages.KEYS_MAX}")
    for name in names:
        if len(name) not in lengths:
            raise RemoteProtocolError(f"key of {len(name)} bytes: {' or '.join(map(str, sorted(lengths)))} expected")
    return names
