"""Uses a cloud node as the cloud: a node with a big disk, reached over the WAN with the protocol of peers.

It is no peer: it runs in a cluster of its own, `NAME (cloud)`, knows no members, and has no place in a ring. Its
callers send a Hello without a port, so it never calls back. All requests share one connection, dialled when needed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from ....common.network.link import dial
from ....common.objectstore.objects import ObjectStoreError
from ....protocol import messages
from ....protocol.errors import CorruptPayload, InvalidValue
from ....protocol.keys import EncoderIdentity
from ....protocol.payload import Label, is_version_1, parse
from ....protocol.readers import readable
from .cloud import READ_TIMEOUT_S, UPLINK_BYTES_PER_S, WRITE_TIMEOUT_S

if TYPE_CHECKING:
    from ....common.network.base import Address, Network
    from ....common.network.link import Link
    from ....common.network.partials import Partials
    from ....protocol.connection import Answered
    from ....protocol.frames import Buffer
    from ....protocol.messages import Hello, Message

# The cloud node is down if this is too short: name lookup and a WAN's round trips for TCP, TLS and Hello take a tenth.
DIAL_TIMEOUT_S = 5.0
# Ends before the tier gives up, so that the part received by then is kept.
GET_TIMEOUT_S = READ_TIMEOUT_S - DIAL_TIMEOUT_S
# A router that forgot a connection drops all its packets silently. After so long without a byte, plus the time that our
# own bytes may take, the next request dials again.
SILENCE_S = 5.0
# For fewer bytes, asking whether they are there costs as much as sending them: a round trip.
LOOK_FIRST_BYTES = 16 * 1024


def cloud_cluster(cluster: str) -> str:
    """The cluster name that a cloud node uses for the nodes of `cluster`."""
    return f"{cluster} (cloud)"


class NodeRemote:
    """A cloud node as `cloud.Remote`."""

    def __init__(self, network: Network, address: Address, me: Hello, partials: Partials) -> None:
        self._network = network
        self._address = address
        self._me = me
        self._partials = partials
        self._link: Link | None = None
        self._dialling: asyncio.Task[Link] | None = None
        self._sending_bytes = 0

    def is_known(self, key: bytes) -> bool:
        """Always False: other nodes write there too."""
        return False

    async def get(self, key: bytes) -> Buffer | None:
        """The bytes of `key`, continuing an earlier transfer that broke."""
        begun = self._partials.begun(asyncio.get_running_loop().time(), key)
        answered = await self._ask(messages.Get(key, begun=begun), GET_TIMEOUT_S, key=key)
        if isinstance(answered.answer, messages.Missing):
            return None
        if not isinstance(answered.answer, messages.Found):
            raise self._misunderstood(answered)
        start = answered.answer.start
        if start and (begun is None or begun.size != start):
            raise self._misunderstood(answered)
        data = self._partials.whole(key, start, answered.blob)
        self._partials.forget(key)
        if not start:
            return data
        try:
            parse(data or b"", key)
        except CorruptPayload:  # the earlier part belongs to another payload, or is gone: once more without it
            return await self.get(key)
        return data

    async def has(self, key: bytes) -> bool:
        """Whether `key` is there, in its memory or on its disk."""
        answered = await self._ask(messages.Has([key]), READ_TIMEOUT_S)
        if not isinstance(answered.answer, messages.Held) or len(answered.answer.flags) != 1:
            raise self._misunderstood(answered)
        return answered.answer.flags == b"\x01"

    async def encoders(self) -> list[EncoderIdentity]:
        """The encoders whose features it has received, without those that it had to forget."""
        answered = await self._ask(messages.GetState(), READ_TIMEOUT_S)
        if not isinstance(answered.answer, messages.State) or len(answered.answer.encoders) > messages.ENCODERS_MAX:
            raise self._misunderstood(answered)
        try:
            return [EncoderIdentity(each.name, each.version, each.fingerprint) for each in answered.answer.encoders]
        except InvalidValue:
            raise self._misunderstood(answered) from None

    async def has_encoder(self, encoder: bytes) -> bool:
        """Whether it has features of an encoder, by the digest of its identity; True if it cannot say."""
        answered = await self._ask(messages.Has([], encoders=[encoder]), READ_TIMEOUT_S)
        if not isinstance(answered.answer, messages.Held):
            raise self._misunderstood(answered)
        return answered.answer.flags != b"\0"

    async def put(self, key: bytes, data: memoryview, age_s: float, *, must_replace: bool) -> bool:
        """Write; False if it has the data, or refuses it because a removal may be newer.

        Also False for data that an older cloud node does not understand.
        """
        if not is_version_1(data):
            sent = readable(parse(data, key), (await self._connected()).hello)
            if sent is None:
                if must_replace:
                    await self.remove([key])
                return False
            data = sent.data
        if len(data) > LOOK_FIRST_BYTES and not must_replace and await self.has(key):
            return False
        request = messages.Put(round(age_s * 1000))
        answered = await self._ask(request, WRITE_TIMEOUT_S + len(data) / UPLINK_BYTES_PER_S, data)
        return self._count(answered) > 0

    async def remove(self, keys: Sequence[bytes]) -> int:
        """Remove keys; the number it had."""
        return await self._forget(messages.Forget(list(keys)))

    async def remove_image(self, digest: bytes) -> int:
        """Remove every key of an image; the number it had."""
        return await self._forget(messages.Forget([digest]))

    async def remove_encoder(self, encoder: bytes) -> int:
        """Remove all features of an encoder; the number it had."""
        return await self._forget(messages.Forget([], [encoder]))

    async def remove_shadowed(self, key: bytes, current: memoryview) -> None:
        """Do nothing, because there is only one entry per key."""

    async def purge(self, encoder: bytes, is_obsolete: Callable[[Label], bool]) -> int:
        """Remove all features of a cleared encoder. A cloud node expires entries by its own `--max-age`."""
        return await self.remove_encoder(encoder) if is_obsolete(Label()) else 0

    async def close(self) -> None:
        """Close the connection."""
        if self._dialling is not None:
            self._dialling.cancel()
            await asyncio.gather(self._dialling, return_exceptions=True)
        if self._link is not None:
            self._link.protocol.close()

    # -- inside -------------------------------------------------------------------------------------------------

    async def _forget(self, request: messages.Forget) -> int:
        return self._count(await self._ask(request, WRITE_TIMEOUT_S))

    def _count(self, answered: Answered) -> int:
        if not isinstance(answered.answer, messages.Done):
            raise self._misunderstood(answered)
        return answered.answer.count

    async def _ask(
        self, request: Message, timeout_s: float, blob: memoryview | None = None, *, key: bytes = b""
    ) -> Answered:
        """The answer; ObjectStoreError if none comes. Closes a connection that has gone silent.

        An incomplete payload of `key` is kept.
        """
        link = await self._connected()
        loop = asyncio.get_running_loop()
        asked_at = loop.time()
        nbytes = len(blob) if blob is not None else 0
        self._sending_bytes += nbytes
        parts = (blob,) if blob is not None else ()
        asking = asyncio.ensure_future(link.ask(request, timeout_s, parts, nbytes, partial(self._keep_begun, key)))
        try:
            while not asking.done():
                patience_s = SILENCE_S + self._sending_bytes / UPLINK_BYTES_PER_S
                silent_since = max(asked_at, link.protocol.connection.heard_at)
                if (left_s := silent_since + patience_s - loop.time()) <= 0:
                    link.protocol.abort("silent for too long")
                    break
                await asyncio.wait({asking}, timeout=left_s)
            answered = await asking
        finally:
            self._sending_bytes -= nbytes
            asking.cancel()
        if answered is None:
            raise ObjectStoreError(f"no answer from the cloud node at {self._shown}")
        return answered

    def _keep_begun(self, key: bytes, answer: Message, came: memoryview) -> None:
        if isinstance(answer, messages.Found):
            self._partials.keep(asyncio.get_running_loop().time(), key, answer.start, came)

    async def _connected(self) -> Link:
        if self._link is not None and self._link.protocol.is_open:
            return self._link
        if self._dialling is None:
            self._dialling = asyncio.ensure_future(self._dial())
            self._dialling.add_done_callback(self._dialled)
        return await asyncio.shield(self._dialling)  # other callers may wait for the same dial

    async def _dial(self) -> Link:
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                self._link = await dial(self._network, self._me, self._address)
        except (OSError, TimeoutError, ValueError) as error:  # ValueError: the host is not a valid name
            trouble = getattr(error, "strerror", None) or str(error) or "no answer"
            raise ObjectStoreError(f"no cloud node at {self._shown}: {trouble}") from None
        return self._link

    def _dialled(self, task: asyncio.Task[Link]) -> None:
        self._dialling = None
        if not task.cancelled():
            task.exception()  # marks it as seen, in case the caller has gone

    def _misunderstood(self, answered: Answered) -> ObjectStoreError:
        reason = f"{type(answered.answer).__name__} does not answer the request"
        if self._link is not None:
            self._link.protocol.abort(reason)
        return ObjectStoreError(f"the cloud node at {self._shown}: {reason}")

    @property
    def _shown(self) -> str:
        return "{}:{}".format(*self._address)
