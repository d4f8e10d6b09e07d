"""A client of a node by the peer protocol: the node's own PeerProtocol and Link, as one node asks another."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from itertools import accumulate

from edgecache.common.network.peer_connection import PeerConnection, dial
from edgecache.common.network.tcp import TcpNetwork
from edgecache.protocol import messages
from edgecache.protocol.keys import DIGEST_BYTES

from .caches import Value
from .features import ENCODER
from .servers import Address

TIMEOUT_S = 10.0


class Peer:
    """Asks one node. Payloads are not checked here, as Redis's values are not: see the codec's table for what it costs.

    The Link has what a node needs beside: a deadline for each request, cancellation, limits on all that arrives.
    """

    def __init__(self, link: PeerConnection) -> None:
        self.link = link

    async def get(self, key: bytes) -> Value | None:
        answered = await self.link.request(messages.Get(key), TIMEOUT_S)
        assert answered is not None
        return answered.blob if isinstance(answered.response, messages.Found) else None

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[Value]:
        answered = await self.link.request(self._batch(keys), TIMEOUT_S)
        assert answered is not None
        assert isinstance(answered.response, messages.Batch)
        sizes, blob = answered.response.sizes, answered.blob
        # Copied, as `node.peers` does and as the other clients' values are: one that is kept keeps no others in memory.
        return [bytes(blob[end - size : end]) for size, end in zip(sizes, accumulate(sizes), strict=True)]

    def _batch(self, keys: Sequence[bytes]) -> messages.Message:
        return messages.BatchGet(list(keys))

    async def put(self, key: bytes, value: Value) -> None:
        answered = await self.link.request(messages.Put(0), TIMEOUT_S, (value,), len(value))
        assert answered is not None
        assert answered.response == messages.Done(1)

    def close(self) -> None:
        self.link.protocol.close()


class Program(Peer):
    """Asks as programs on other devices do, who name an encoder and not its digest."""

    async def get(self, key: bytes) -> Value | None:
        answered = await self.link.request(
            messages.ClientGet(key[:DIGEST_BYTES], ENCODER.name, ENCODER.version), TIMEOUT_S
        )
        assert answered is not None
        return answered.blob if isinstance(answered.response, messages.Found) else None

    def _batch(self, keys: Sequence[bytes]) -> messages.Message:
        return messages.ClientBatchGet([key[:DIGEST_BYTES] for key in keys], ENCODER.name, ENCODER.version)


async def connected(address: Address, kind: type[Peer] = Peer) -> Peer:
    """A connection to the node at `address`, from where nobody listens."""
    capabilities = messages.PAYLOAD_2 | messages.CLIENT_GETS
    me = messages.Hello(
        messages.PROTOCOL_VERSION, "default", secrets.token_hex(16), secrets.token_hex(8), "bench", "", 0, "", 0, 0,
        capabilities,
    )  # fmt: skip
    return kind(await dial(TcpNetwork(), me, address))
