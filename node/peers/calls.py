"""Asks other members over open connections: the implementation of `peers.Peers`.

When a peer is slow, dead or wrong, methods return None and do not raise.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from ...common.network.base import shown
from ...protocol import delta, messages, payload
from ...protocol.connection import LARGE_BYTES
from ...protocol.errors import CorruptPayload, RemoteProtocolError
from ...protocol.keys import DIGEST_BYTES
from ...protocol.readers import readable
from ...protocol.refusals import error_of
from .leases import Busy, Grant
from .offers import CANNOT, Offer
from .peers import Made, Reply

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from ...common.network.link import Link
    from ...common.network.partials import Partials
    from ...common.stats import Stats
    from ...protocol.errors import EncoderUnavailable, ImageError
    from ...protocol.frames import Buffer
    from ...protocol.messages import Message
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from ..members.roster import Roster
    from ..validity.write_order import Write
    from .streams import Streams
    from .writes import WriteSender

# Extra time for an owner to answer that the features did not come.
AWAIT_SPARE_S = 0.1
# A large payload gets extra time to arrive, by this rate: 40 Mbit/s.
LARGE_BYTES_PER_S = 5e6


class PeerCalls:
    """The other members, as a lookup sees them."""

    def __init__(
        self,
        roster: Roster,
        stats: Stats,
        sender: WriteSender,
        partials: Partials,
        streams: Streams,
        held: Callable[[bytes], Payload | None],
    ) -> None:
        """`held` reads a payload from this node's memory, without counting a use."""
        self._streams = streams
        self._held = held
        self._sender = sender
        self._trusts = roster.sync.trusts
        self._partials = partials
        self._links = roster.links
        self._membership = roster.membership
        self._following = roster.following
        self._directory = roster.directory
        self._stats = stats

    def others(self) -> Sequence[NodeId]:
        """The members in the ring, the healthy first."""
        return self._links.nodes()

    def believed(self, key: bytes) -> Sequence[NodeId]:
        """The members that say that they hold `key`."""
        return self._directory.holders(key)

    def unlisted(self) -> Sequence[NodeId]:
        """The members that this node follows but whose key lists it does not have yet."""
        return self._following.unlisted()

    def is_healthy(self, node: NodeId) -> bool:
        """Whether `node` is worth waiting for."""
        return self._links.is_healthy(node)

    def is_sending(self, node: NodeId) -> bool:
        """Whether a large answer from `node` is arriving."""
        link = self._links.link(node)
        return link is not None and link.is_sending

    def name(self, node: NodeId) -> str:
        """The name that `node` gave itself, or its id when it is not a member."""
        member = self._membership.get(node)
        return member.name if member is not None else node

    def away(self) -> Sequence[str]:
        """The names and addresses of members that do not answer, or have died or left within the hour."""
        away = [member for member in self._membership.all() if not self._links.is_healthy(member.id)]
        return [f"{member.name} at {shown(member.peer)}" for member in away]

    async def get(self, node: NodeId, key: bytes, timeout_s: float) -> Reply | None:
        """The checked payload of `key`."""
        request = messages.Get(key, _ms(timeout_s), self._begun(key))
        return await self._ask_for(node, key, request, timeout_s)

    async def claim(self, node: NodeId, key: bytes, encode_s: float, timeout_s: float) -> Reply | None:
        """The checked payload of `key`, or the owner's answer whether this node may encode it."""
        request = messages.Claim(key, _ms(encode_s), _ms(timeout_s), self._begun(key))
        return await self._ask_for(node, key, request, timeout_s)

    async def wait_for(self, node: NodeId, key: bytes, timeout_s: float) -> Reply | None:
        """The checked payload of `key`, as soon as a node has made it."""
        link = self._links.link(node)
        # The owner may stay silent until `timeout_s`; the spare time keeps the connection from looking slow.
        asked = messages.Await(key, _ms(timeout_s))
        return await self._ask_for(node, key, asked, timeout_s + AWAIT_SPARE_S) if link is not None else None

    async def release(self, node: NodeId, key: bytes, timeout_s: float) -> None:
        """Give the lease to make `key` back to its owner."""
        link = self._links.link(node)
        if link is not None:
            await link.ask(messages.Release(key), timeout_s)

    async def _ask_for(
        self,
        node: NodeId,
        key: bytes,
        request: messages.Get | messages.Claim | messages.Await,
        timeout_s: float,
        *,
        may_differ: bool = True,
    ) -> Reply | None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        link = await self._trusted_link(node, timeout_s)
        on_broken = partial(self._keep_begun, key)
        base = self._base(link, request) if link is not None and may_differ else None
        if base is not None:
            request = msgspec.structs.replace(request, like=messages.Like(base.key.packed, delta.same(base)))
        answered = await link.ask(request, timeout_s, on_broken=on_broken) if link is not None else None
        if link is None or answered is None or not self._trusts(node):
            return None
        match answered.answer:
            case messages.Found(start):
                begun = None if isinstance(request, messages.Await) else request.begun
                if start and (begun is None or begun.size != start):
                    reason = f"the rest of a payload from byte {start} on, although the question named no such part"
                    self._links.offended(link, RemoteProtocolError(reason))
                    return None
                found = await self._joined(link, key, start, answered.blob)
                if found is None and start and not isinstance(request, messages.Await):
                    whole = msgspec.structs.replace(request, begun=None)
                    return await self._ask_for(node, key, whole, deadline - loop.time())
                return Reply(found, is_wrong=found is None)
            case messages.Difference():
                found = self._made_of(link, base, answered.blob, key)
                if found is None:  # the two nodes hold different versions of the base
                    plain = msgspec.structs.replace(request, like=None)
                    return await self._ask_for(node, key, plain, deadline - loop.time(), may_differ=False)
                return Reply(found)
            case messages.Missing():
                self._directory.correct(node, key)
                return Reply(None)
            case messages.Granted(lease_ms):
                self._directory.correct(node, key)
                return Reply(None, Grant(lease_ms / 1000))
            case messages.Leased(expected_ms):
                self._directory.correct(node, key)
                return Reply(None, Busy(expected_ms / 1000))
            case _:
                return None

    async def _trusted_link(self, node: NodeId, timeout_s: float) -> Link | None:
        """Return a connection for reading from `node`, or None while it may hold unrecognizable deleted data."""
        if not self._trusts(node):
            return None
        return self._links.link(node) or await self._links.to(node, timeout_s)

    def _base(self, link: Link, request: messages.Get | messages.Claim | messages.Await) -> Payload | None:
        """A payload here that may resemble the requested one, if its difference would arrive sooner than the whole."""
        if isinstance(request, messages.Await) or request.begun is not None:
            return None
        pace = link.protocol.connection.pace
        if not link.hello.abilities & messages.DELTA or pace is None or not delta.is_worth_it(pace):
            return None
        before = self._streams.before(request.key)
        base = self._held(before) if before is not None else None
        if base is None or not delta.may_be_base(base):
            return None
        return base.at(memoryview(bytes(base.data)))  # a copy: memory may evict it before the answer comes

    def _made_of(self, link: Link, base: Payload | None, difference: Buffer, key: bytes) -> Payload | None:
        if base is None:
            self._links.offended(link, RemoteProtocolError("a difference, although the question named no base"))
            return None
        try:
            made = payload.parse(delta.applied(base, difference), key)
        except CorruptPayload:
            self._stats.rejected_payloads += 1
            return None
        self._stats.bytes_in += len(difference)
        return made

    def _begun(self, key: bytes) -> messages.Begun | None:
        return self._partials.begun(asyncio.get_running_loop().time(), key)

    def _keep_begun(self, key: bytes, answer: Message, came: memoryview) -> None:
        if isinstance(answer, messages.Found):
            self._partials.keep(asyncio.get_running_loop().time(), key, answer.start, came)

    async def _joined(self, link: Link, key: bytes, start: int, rest: Buffer) -> Payload | None:
        """The whole payload, from its kept beginning and the `rest` after byte `start`; None if they do not fit."""
        whole = self._partials.whole(key, start, rest)
        self._partials.forget(key)
        if whole is None:  # another holder has sent the rest meanwhile, or the beginning was too old to keep
            return None
        # Another peer may have sent the beginning. If the parts do not fit together, neither is blamed.
        if len(whole) <= LARGE_BYTES:
            return self._checked(link, whole, key, is_blamed=not start)
        with suppress(CorruptPayload):  # on a thread: peers would take a node that is silent for so long for dead
            checked = await asyncio.to_thread(payload.parse, whole, key)
            self._stats.bytes_in += checked.nbytes
            return checked
        return self._checked(link, whole, key, is_blamed=not start)  # again, to count and report the fault

    async def get_many(
        self, node: NodeId, keys: Sequence[bytes], timeout_s: float
    ) -> dict[bytes, Payload | None] | None:
        """The payload of each of `keys`, or None for "not here"; keys that the node had no time for are left out."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        found: dict[bytes, Payload | None] = {}
        wanted = list(keys)
        link = await self._trusted_link(node, timeout_s)
        while wanted and link is not None:
            batch, wanted = wanted[: messages.KEYS_MAX], wanted[messages.KEYS_MAX :]
            left_s = deadline - loop.time()
            on_broken = partial(self._rescue, link, batch, found)
            answered = await link.ask(messages.BatchGet(batch, _ms(left_s)), left_s, on_broken=on_broken)
            if answered is None or not isinstance(answered.answer, messages.Batch) or not self._trusts(node):
                return found or None
            sizes = answered.answer.sizes
            if len(sizes) != len(batch) or sum(size for size in sizes if size > 0) != len(answered.blob):
                self._links.offended(link, RemoteProtocolError("batch whose sizes are not those of its payloads"))
                return found or None
            if not self._unpack(link, batch, sizes, answered.blob, found):
                return found or None
            again = [key for key, size in zip(batch, sizes, strict=True) if size == messages.DID_NOT_FIT]
            for key, size in zip(batch, sizes, strict=True):
                if size == messages.NOT_HERE:
                    found[key] = None
                    self._directory.correct(node, key)
            if len(again) == len(batch):
                return found  # such a batch never fits
            wanted = again + wanted
        return found if link is not None else None

    def _rescue(
        self,
        link: Link,
        batch: Sequence[bytes],
        found: dict[bytes, Payload | None],
        answer: Message,
        came: memoryview,
    ) -> None:
        """Keep the whole payloads of a batch that broke off, and the beginning of the next one."""
        if isinstance(answer, messages.Batch) and len(answer.sizes) == len(batch):
            self._unpack(link, batch, answer.sizes, came, found)

    def _unpack(
        self,
        link: Link,
        batch: Sequence[bytes],
        sizes: Sequence[int],
        blob: memoryview,
        found: dict[bytes, Payload | None],
    ) -> bool:
        """Add the payloads that have arrived whole in `blob` to `found`; False when one is damaged."""
        at = 0
        for key, size in zip(batch, sizes, strict=True):
            if size <= 0:
                continue
            if at + size > len(blob):
                self._keep_begun(key, messages.Found(), blob[at:])
                break
            checked = self._checked(link, blob[at : at + size], key)  # a view of the batch; memory keeps a copy of it
            if checked is None:
                return False
            found[key] = checked
            at += size
        return True

    async def has(self, node: NodeId, keys: Sequence[bytes], timeout_s: float) -> set[bytes] | None:
        """Which of `keys` the node has; None unless it has answered for all of them."""
        held: set[bytes] = set()
        link = await self._trusted_link(node, timeout_s)
        for at in range(0, len(keys), messages.KEYS_MAX):
            batch = list(keys[at : at + messages.KEYS_MAX])
            request = messages.Has(batch, _ms(timeout_s))
            answered = await link.ask(request, timeout_s) if link is not None else None
            if answered is None or not isinstance(answered.answer, messages.Held):
                return None
            for key, flag in zip(batch, answered.answer.flags, strict=False):
                if flag:
                    held.add(key)
                else:
                    self._directory.correct(node, key)
        return held

    async def put(
        self, node: NodeId, given: Payload, age_s: float, timeout_s: float, previous: int | None = None
    ) -> messages.Applied | None:
        """Send a payload, as in `messages.Put`. The response's stamp is 0 unless the node recorded a tombstone."""
        link = self._links.link(node) or await self._links.to(node, timeout_s)
        sent = readable(given, link.hello) if link is not None else None
        if link is None or sent is None or sent.nbytes > link.hello.capacity_bytes:
            return None if link is None else messages.Applied(0, 0)
        request = messages.Put(round(age_s * 1000), previous)
        if sent.nbytes > LARGE_BYTES:
            timeout_s += sent.nbytes / LARGE_BYTES_PER_S
        answered = await link.ask(request, timeout_s, (sent.data,), sent.nbytes)
        if answered is None or not isinstance(answer := answered.answer, messages.Done | messages.Applied):
            return None
        is_stored = answer.count > 0
        self._stats.bytes_out += sent.nbytes * is_stored
        return messages.Applied(int(is_stored), answer.stamp if isinstance(answer, messages.Applied) else 0)

    async def apply(self, node: NodeId, write: Write) -> messages.Applied | None:
        """Send the tombstones of a write."""
        return await self._sender.send(node, write)

    async def how_soon(self, node: NodeId, encoder: bytes, timeout_s: float) -> Offer | None:
        """How soon `node` could encode an image with the encoder of that digest."""
        link = self._links.link(node) or await self._links.to(node, timeout_s)
        if link is not None and not link.hello.abilities & messages.IMAGES:
            return CANNOT
        answered = await link.ask(messages.HowSoon(encoder), timeout_s) if link is not None else None
        match answered.answer if answered is not None else None:
            case messages.Soon(wait_ms, encode_ms, room_bytes):
                return Offer(wait_ms / 1000, encode_ms / 1000 if encode_ms else None, room_bytes)
            case messages.Missing():
                return CANNOT
            case _:
                return None

    async def activity(self, node: NodeId, timeout_s: float) -> messages.Activity | None:
        """What `node` has done since its start."""
        link = self._links.link(node) or await self._links.to(node, timeout_s)
        if link is None or not link.hello.abilities & messages.ACTIVITY:
            return None
        answered = await link.ask(messages.GetActivity(), timeout_s)
        return answered.answer if answered is not None and isinstance(answered.answer, messages.Activity) else None

    async def alike(
        self, node: NodeId, key: bytes, mean: NDArray[np.float32], count: int, timeout_s: float
    ) -> messages.Alike | None:
        """The images on `node` that are most like that of `key`, whose tokens have this `mean`."""
        link = await self._trusted_link(node, timeout_s)
        if link is None or not link.hello.abilities & messages.ALIKE:
            return None
        data = mean.astype("<f4", copy=False).tobytes()
        request = messages.FindAlike(key, count, _ms(timeout_s))
        # Twice as long as the caller waits, which then cancels: the node may be slow to compare, and in nothing else.
        answered = await link.ask(request, 2 * timeout_s, (data,), len(data))
        if answered is None or not isinstance(answered.answer, messages.Alike):
            return None
        if len(answered.answer.digests) != DIGEST_BYTES * len(answered.answer.cosines):
            self._links.offended(link, RemoteProtocolError("similar images without a cosine for each"))
            return None
        return answered.answer

    async def encode(
        self,
        node: NodeId,
        key: bytes,
        image: bytes,
        digest: bytes,
        timeout_s: float,
        *,
        min_fidelity: float = -1.0,
        is_leased: bool = False,
    ) -> Made | ImageError | EncoderUnavailable | None:
        """The features of `image`, which has that `digest`, to keep under `key`; or why `node` made none."""
        link = await self._trusted_link(node, timeout_s)
        if link is None or not link.hello.abilities & messages.IMAGES:
            return None
        request = messages.Encode(key, digest, _ms(timeout_s), min_fidelity, is_leased)
        answered = await link.ask(request, timeout_s, (image,), len(image))
        match answered.answer if answered is not None else None:
            case messages.Encoded(maker, is_new):
                assert answered is not None
                made = await self._joined(link, key, 0, answered.blob)
                return Made(made, maker, is_new) if made is not None else None
            case messages.NotEncoded() as refused:
                return error_of(refused)
            case _:
                return None

    def _checked(self, link: Link, blob: Buffer, key: bytes, *, is_blamed: bool = True) -> Payload | None:
        try:
            checked = payload.parse(blob, key)
        except CorruptPayload as error:
            self._stats.rejected_payloads += 1
            if is_blamed:
                self._links.offended(link, error)
            return None
        self._stats.bytes_in += checked.nbytes
        return checked


def _ms(seconds: float) -> int:
    """Milliseconds as the protocol sends them: at least 1, since 0 means unknown."""
    return min(max(1, round(seconds * 1000)), messages.MS_MAX)
