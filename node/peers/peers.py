"""The interface for requests to other members, and its result types. `peer_client.py` implements it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from ...protocol import messages
    from ...protocol.errors import EncoderUnavailable, ImageError
    from ...protocol.labels import LabelQuery
    from ...protocol.payload import Payload
    from ...protocol.pooling import Pooling
    from ..discovery.node_id import NodeId
    from ..ordering.ordered_write import OrderedWrite
    from .lease_table import LeaseBusy, LeaseGrant
    from .offer_table import Offer

# How long a peer may stay silent when this node cannot encode. A LAN responds in milliseconds, and busy Wi-Fi in a few
# hundred.
FETCH_TIMEOUT_S = 2.0
# The same for a client that would rather compute the features than wait.
NO_WAIT_S = 0.25


@dataclass(frozen=True, slots=True)
class Reply:
    """A peer's response for one key. `payload` has been verified, and is None for a miss.

    In response to a claim, `lease` states whether the requester may encode the key or another node is already doing so.
    """

    payload: Payload | None
    lease: LeaseGrant | LeaseBusy | None = None
    is_corrupt: bool = False
    """Whether the peer sent a corrupt or mismatched payload, which counts as a failed request."""


@dataclass(frozen=True, slots=True)
class DelegatedResult:
    """The result of a delegated encode. `is_new` is False if the peer found the features in the cache."""

    payload: Payload
    node: str
    """The name of the node that stored or encoded the features."""
    is_new: bool


class Peers(Protocol):
    """Sends requests to other members. Requests to a slow, dead or misbehaving peer return None instead of raising."""

    def peer_ids(self) -> Sequence[NodeId]:
        """Return the IDs of the peers in the ring, healthy ones first. This node is not included."""

    def reported_holders(self, key: bytes) -> Sequence[NodeId]:
        """Return the peers that store `key` according to the directory. A miss corrects a stale entry."""

    def is_any_reported(self, keys: Sequence[bytes]) -> bool:
        """Return whether some peer stores any of `keys` according to the directory."""

    def unsynced_peers(self) -> Sequence[NodeId]:
        """Return the peers whose key lists are unknown and which may therefore store any key."""

    def is_healthy(self, node: NodeId) -> bool:
        """Return whether `node` is alive and its connection is responsive."""

    def name(self, node: NodeId) -> str:
        """Return the display name of `node`."""

    def describe_unreachable(self) -> Sequence[str]:
        """Return "NAME at ADDRESS" for each member that is unresponsive, or died or left within the last hour."""

    async def get(self, node: NodeId, key: bytes, timeout_s: float) -> Reply | None:
        """Fetch and verify the payload of `key` from `node`."""

    async def claim(self, node: NodeId, key: bytes, encode_s: float, timeout_s: float) -> Reply | None:
        """Request the payload of `key` from its owner, or on a miss the lease to encode it in about `encode_s`."""

    async def wait_for(self, node: NodeId, key: bytes, timeout_s: float) -> Reply | None:
        """Wait for the owner `node` to send the payload of `key`. The reply is a miss if the encode is abandoned."""

    async def release(self, node: NodeId, key: bytes, timeout_s: float) -> None:
        """Release the encode lease for `key` at its owner `node`."""

    async def get_many(
        self, node: NodeId, keys: Sequence[bytes], timeout_s: float, found: dict[bytes, Payload | None]
    ) -> dict[bytes, Payload | None] | None:
        """Fetch `keys` from `node` and add each to `found`, with its payload or with None for a miss.

        Unanswered keys are omitted. Returns `found`, or None if the request fails before any result arrives.
        """

    async def has(
        self, node: NodeId, keys: Sequence[bytes], timeout_s: float, *, is_handover: bool = False
    ) -> set[bytes] | None:
        """Return the subset of `keys` that `node` stores, or None unless it responded for all of them."""

    async def put_many(
        self,
        node: NodeId,
        payloads: Sequence[Payload],
        age_s: float,
        timeout_s: float,
        write: OrderedWrite | None = None,
        *,
        is_bulk: bool = False,
        purpose: messages.Purpose = ...,
    ) -> messages.Applied | None:
        """Send `payloads`, whose encode or put started `age_s` ago, to `node` in as few messages as possible.

        For a user's put, the peer also records the tombstones of `write`. See `TieredStore.put` for `is_bulk`.

        In the response, `count` is the number of payloads stored and `rejected` has the keys of the others. `stamp` is
        0 unless all of `write` was recorded. Returns None if the peer does not respond.
        """

    async def request_offer(self, node: NodeId, encoder: bytes, timeout_s: float) -> Offer | None:
        """Request an estimate of how soon `node` could encode an image with the encoder whose digest is `encoder`."""

    async def find_similar(
        self,
        node: NodeId,
        key: bytes,
        query: NDArray[np.float32],
        count: int,
        timeout_s: float,
        pooling: Pooling,
        where: LabelQuery | None,
    ) -> messages.SimilarResult | None:
        """Return up to `count` images on `node` that are most similar to `key`, whose embedding is `query`."""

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
        is_query: bool = False,
    ) -> DelegatedResult | ImageError | EncoderUnavailable | None:
        """Have `node` encode `image` for storage under `key`, and return the features or the error that it reported.

        Set `is_leased` if this node holds the encode lease and is passing it on.
        """
