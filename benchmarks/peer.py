"""A peer protocol client built on the node's own `PeerProtocol` and `PeerConnection`."""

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
    """Sends requests to one node. Like Redis values, payloads are not validated; the codec table shows that cost.

    The connection includes everything that a node needs: request deadlines, cancellation and limits on incoming data.
    """

    def __init__(self, link: PeerConnection) -> None:
        self.link = link

    async def get(self, key: bytes) -> Value | None:
        result = await self.link.request(messages.Get(key), TIMEOUT_S)
        assert result is not None
        return result.blob if isinstance(result.response, messages.Found) else None

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[Value]:
        result = await self.link.request(self._batch(keys), TIMEOUT_S)
        assert result is not None
        assert isinstance(result.response, messages.Batch)
        sizes, blob = result.response.sizes, result.blob
        # Copy the values, as `node.peers` and the other clients do, so that retaining one does not pin the batch.
        return [bytes(blob[end - size : end]) for size, end in zip(sizes, accumulate(sizes), strict=True)]

    def _batch(self, keys: Sequence[bytes]) -> messages.Message:
        return messages.BatchGet(list(keys))

    async def put(self, key: bytes, value: Value) -> None:
        result = await self.link.request(messages.Put(0), TIMEOUT_S, (value,), len(value))
        assert result is not None
        assert result.response == messages.Done(1)

    def close(self) -> None:
        self.link.protocol.close()


class RemoteClient(Peer):
    """Sends requests like a client on another device, which identifies an encoder by name instead of by digest."""

    async def get(self, key: bytes) -> Value | None:
        result = await self.link.request(
            messages.ClientGet(key[:DIGEST_BYTES], ENCODER.name, ENCODER.version), TIMEOUT_S
        )
        assert result is not None
        return result.blob if isinstance(result.response, messages.Found) else None

    def _batch(self, keys: Sequence[bytes]) -> messages.Message:
        return messages.ClientBatchGet([key[:DIGEST_BYTES] for key in keys], ENCODER.name, ENCODER.version)


async def connect(address: Address, kind: type[Peer] = Peer) -> Peer:
    """Connect to the node at `address` without advertising a listening port."""
    capabilities = messages.PAYLOAD_2 | messages.CLIENT_GETS
    hello = messages.Hello(
        messages.PROTOCOL_VERSION, "default", secrets.token_hex(16), secrets.token_hex(8), "bench", "", 0, "", 0, 0,
        capabilities,
    )  # fmt: skip
    return kind(await dial(TcpNetwork(), hello, address))
