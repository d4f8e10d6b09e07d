"""Handles peer requests: synchronously from memory, or asynchronously from disk within the peer's deadline.

Only `Await` and `Encode` requests can wait for another node. After startup, a request for a key that is not in memory
waits for the disk to open. `Claim` does not, because its sender has the image and can encode it.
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

# How long to wait for the disk to open if the request has no deadline.
OPENING_TIMEOUT_S = 2.0
# The number of concurrent disk reads per batch.
READS_TOGETHER = 16


_MISSING = Answer(messages.Missing())
# The peer treats this as inconclusive. `Missing` could make it report a false miss to its client.
_NOT_OPEN = Answer(messages.Refused("the disk has not opened yet"))
_FOUND = messages.Found()
_DIFFERENCE = messages.Difference()


class Responder:
    """Computes the response to each peer request."""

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
        """Set `is_cloud` on a cloud node, which has no members and rejects membership requests."""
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
        """Return the response to `request`, or a coroutine for it if it must wait, usually for the disk.

        Raises `RemoteProtocolError` for a request that a correct peer would never send.
        """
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
                listing, encoded_keys = self._journal.answer(request.has)
                return Answer(listing, (encoded_keys,), len(encoded_keys))
            case messages.GetActivity():
                return Answer(self._activity())
            case messages.FindAlike():
                return self._alike(request, blob)
            case messages.HowSoon():
                return Answer(_MISSING.message if self.delegated is None else self.delegated.how_soon(request.encoder))
            case messages.Encode() if self.delegated is not None:
                return self._encode(peer, self.delegated, request, blob)
            case messages.Leave():  # `InboundConnections` updates the membership.
                return Answer(messages.Done(1))
            case _:
                raise RemoteProtocolError(f"{type(request).__name__} is not a request")

    async def _once_open(self, left_ms: int, answer: Callable[[], Answer | Coroutine[Any, Any, Answer]]) -> Answer:
        """Wait for the disk to open and then call `respond`.

        Refuse the request if that takes more than `timeout_ms`.
        """
        if not await self._store.disk_opened(left_ms / 1000 if left_ms else OPENING_TIMEOUT_S):
            return _NOT_OPEN
        response = answer()
        return response if isinstance(response, Answer) else await response

    def _held(self, keys: Sequence[bytes], encoders: Sequence[bytes]) -> Answer:
        """Respond with a presence flag for each key, followed by usage flags for each encoder."""
        present = [self._has(key) for key in keys]
        # Until the disk has opened after a start, it may hold features of any encoder.
        assumed_flags = 0 if self._store.is_disk_open else messages.HOLDS
        usage = [self._versions.registry.uses(encoder) | assumed_flags for encoder in encoders]
        return Answer(messages.Held(bytes([*present, *usage])))

    def _has(self, key: bytes) -> bool:
        """Return whether `key` is stored, and record a miss in the journal if it is not."""
        if key in self._store:
            return True
        self._journal.missed(key)
        return False

    def _get(self, peer: Hello, request: messages.Get | messages.Claim) -> Answer | Coroutine[Any, Any, Answer]:
        """Respond with one payload from memory, or return a coroutine that reads it from disk."""
        stored = self._store.get(request.key)
        if stored is None:
            if self._store.is_on_disk(request.key):
                return self._get_from_disk(peer, request)
            self._journal.missed(request.key)
            return _MISSING
        return self._found(peer, stored, request.begun, request.like)

    async def _get_from_disk(self, peer: Hello, request: messages.Get | messages.Claim) -> Answer:
        stored = await self._store.get_from_disk(request.key, self._disk_timeout_s(request.left_ms))
        return self._found(peer, stored, request.begun, request.like) if stored is not None else _MISSING

    def _claim(self, peer: Hello, request: messages.Claim) -> Answer | Coroutine[Any, Any, Answer]:
        """Respond with the payload if it is stored. Otherwise grant the encode lease or report that it is taken."""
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
        """Respond with the payload of a leased key, first waiting for the lease holder to encode it if necessary."""
        if (stored := self._store.get(request.key)) is None:
            await self._desk.wait(request.key, request.left_ms / 1000)
            stored = self._store.get(request.key)
        return self._found(peer, stored) if stored is not None else _MISSING

    @staticmethod
    def _disk_timeout_s(left_ms: int) -> float:
        """Return the disk read timeout, capped at the peer's `timeout_ms` unless that is 0."""
        return min(DISK_TIMEOUT_S, left_ms / 1000) if left_ms else DISK_TIMEOUT_S

    def _found(
        self, peer: Hello, stored: Payload, begun: messages.Begun | None = None, like: messages.Like | None = None
    ) -> Answer:
        """Build the response for a hit, sending as few bytes as possible.

        If possible, it resumes the interrupted transfer `resume` or sends a delta against `delta_base`.
        """
        converted = readable(stored, peer)
        if converted is None:
            return _MISSING
        size = converted.nbytes
        if begun is not None and begun.size < size and converted.data[: payload.SAME_BYTES] == begun.same:
            self._stats.bytes_out += size - begun.size
            return Answer(messages.Found(begun.size), (converted.data[begun.size :],), size - begun.size)
        base = self._store.peek(like.key) if like is not None else None
        if base is not None and like is not None and delta.same(base) == like.same:
            difference = delta.difference(base, converted)
            if difference is not None:
                self._stats.bytes_out += len(difference)
                return Answer(_DIFFERENCE, (difference,), len(difference))
        self._stats.bytes_out += size
        return Answer(_FOUND, (converted.sendable,), size)

    def _batch(self, peer: Hello, keys: Sequence[bytes], left_ms: int) -> Answer | Coroutine[Any, Any, Answer]:
        """Respond with the payloads of `keys`, or return a coroutine if any must be read from disk."""
        payloads = self._store.peek_many(keys)
        if all(payloads):
            self._store.memory.uses.note_held(keys)
            return self._batch_of(peer, keys, payloads)
        self._store.memory.uses.note(keys)
        if any(stored is None and self._store.is_on_disk(key) for key, stored in zip(keys, payloads, strict=True)):
            return self._batch_from_disk(peer, keys, payloads, left_ms)
        return self._batch_of(peer, keys, payloads)

    async def _batch_from_disk(
        self, peer: Hello, keys: Sequence[bytes], held: list[Payload | None], left_ms: int
    ) -> Answer:
        """Fill the gaps in `payloads` from disk until the response is full or time runs out, and return it."""
        deadline = self._now() + left_ms / 1000 if left_ms else math.inf
        total = sum(stored.nbytes for stored in held if stored is not None)
        on_disk = [index for index, stored in enumerate(held) if stored is None and self._store.is_on_disk(keys[index])]
        unread: set[int] = set()
        for first in range(0, len(on_disk), READS_TOGETHER):
            batch = on_disk[first : first + READS_TOGETHER]
            if total > BATCH_BYTES_MAX or self._now() >= deadline:
                unread.update(batch)
                continue
            timeout_s = min(DISK_TIMEOUT_S, deadline - self._now())
            reads = await asyncio.gather(*(self._store.get_from_disk(keys[index], timeout_s) for index in batch))
            for index, read in zip(batch, reads, strict=True):
                held[index] = read
                total += read.nbytes if read is not None else 0
        return self._batch_of(peer, keys, held, unread)

    def _batch_of(
        self, peer: Hello, keys: Sequence[bytes], held: Sequence[Payload | None], unread: Collection[int] = ()
    ) -> Answer:
        """Build a batch response, and record its misses and size."""
        response = batch(peer, held, unread)
        assert isinstance(response.message, messages.Batch)
        if messages.NOT_HERE in response.message.sizes:
            for key, size in zip(keys, response.message.sizes, strict=True):
                if size == messages.NOT_HERE:
                    self._journal.missed(key)
        self._stats.bytes_out += response.blob_bytes
        return response

    async def _encode(
        self, peer: Hello, delegated: DelegatedImages, request: messages.Encode, image: memoryview
    ) -> Answer:
        """Encode a delegated image, and respond with its payload or the reason for failure."""
        found = await delegated.encode(request, image)
        if isinstance(found, messages.NotEncoded):
            return Answer(found)
        sent = readable(found.payload, peer)
        if sent is None:
            return Answer(refusal(EncoderUnavailable("the requesting node cannot read this format", retry_after_s=60)))
        self._stats.bytes_out += sent.nbytes
        return Answer(messages.Encoded(found.node, is_new(found)), (sent.sendable,), sent.nbytes)

    async def _alike(self, request: messages.FindAlike, blob: memoryview) -> Answer:
        """Search the local similarity index for the float32 query vector in `blob`."""
        mean = np.frombuffer(blob, "<f4") if len(blob) % 4 == 0 else np.empty(0)
        if not 1 <= len(mean) <= DIM_MAX or not np.isfinite(mean).all():
            raise RemoteProtocolError(f"the similarity query ({len(blob)} bytes) is not a valid float32 vector")
        # Half of the time is reserved for the comparison and the response.
        found = await self._likeness.to(request.key, mean.astype(np.float32), request.count, request.left_ms / 2000)
        digests, cosines = [digest for digest, _ in found.found], [max(-1.0, cosine) for _, cosine in found.found]
        return Answer(messages.Alike(b"".join(digests), cosines, found.compared, found.unread))

    def _forget(self, request: messages.Forget) -> Answer | Coroutine[Any, Any, Answer]:
        """Apply an unstamped delete of keys, images or encoders, and respond with the number of entries deleted."""
        encoders = _checked(request.encoders, {DIGEST_BYTES})
        deleted = self._keeping.forget(_checked(request.names, {PACKED_KEY_BYTES, DIGEST_BYTES}))
        return self._forget_encoders(encoders, deleted) if encoders else Answer(messages.Done(deleted))

    async def _forget_encoders(self, encoders: Sequence[bytes], gone: int) -> Answer:
        """Delete all entries of `encoders`, and respond with their number plus `deleted`."""
        for encoder in encoders:
            gone += await self._store.remove_encoder(encoder)
            if self._is_cloud:  # A cloud node lists only the encoders whose features it stores.
                self._versions.registry.forget(encoder)
        return Answer(messages.Done(gone))

    def _put(self, peer: Hello, request: messages.Put, blob: memoryview) -> Answer | Coroutine[Any, Any, Answer]:
        """Validate and store the payload in `blob`. For a large payload, return a coroutine that does so."""
        if len(blob) > LARGE_BYTES:
            return self._put_large(peer, request, blob)
        return self._kept(peer, request, self._parsed(blob), request.age_ms / 1000)

    async def _put_large(self, peer: Hello, request: messages.Put, blob: memoryview) -> Answer:
        """Validate a large payload in a thread and store it. Blocking the loop would make this node appear dead."""
        received_at = self._now()
        received = await asyncio.to_thread(self._parsed, blob)
        return self._kept(peer, request, received, request.age_ms / 1000 + self._now() - received_at)

    def _parsed(self, blob: memoryview) -> Payload:
        """Parse a received payload. Counts and raises `CorruptPayload` if it is invalid."""
        try:
            return payload.parse(blob)
        except CorruptPayload:
            self._stats.rejected_payloads += 1
            raise

    def _kept(self, peer: Hello, request: messages.Put, given: Payload, age_s: float) -> Answer:
        """Store a peer's payload as an ordered put or a plain replica, and return the acknowledgment."""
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
    """Return `names`, or raise `RemoteProtocolError` if there are too many or one has the wrong length."""
    if len(names) > messages.KEYS_MAX:
        raise RemoteProtocolError(f"{len(names)} keys in one request; the limit is {messages.KEYS_MAX}")
    for name in names:
        if len(name) not in lengths:
            raise RemoteProtocolError(f"key of {len(name)} bytes: {' or '.join(map(str, sorted(lengths)))} expected")
    return names
