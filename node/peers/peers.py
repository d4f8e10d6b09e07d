"""Knows which peers may hold a key, which are worth asking, and how each has answered recently.

Every question for features goes through here, so that each is timed and counted once. Any answer improves a peer's
record (`cost.py`, `network/breaker.py`); silence worsens it. `lookup/search.py` decides which peers to ask and for how
long.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from ...protocol import messages
    from ...protocol.errors import EncoderUnavailable, ImageError
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from ..validity.write_order import Write
    from .leases import Busy, Grant
    from .offers import Offer


@dataclass(frozen=True, slots=True)
class Reply:
    """A peer's answer to a question for one key: the checked payload, or None for "not here".

    `lease` is the owner's answer to a claim: whether the asking node may encode, or another node does so.
    """

    payload: Payload | None
    lease: Grant | Busy | None = None
    is_wrong: bool = False
    """Whether the peer sent a damaged or a wrong payload: its answer then counts as a failure."""


@dataclass(frozen=True, slots=True)
class Made:
    """Features that a member has encoded for this node, or found before it encoded them."""

    payload: Payload
    node: str
    """The name of the node that held or made them."""
    is_new: bool


class Peers(Protocol):
    """Questions to other members. None means no answer in time: a slow, dead or wrong peer raises nothing."""

    def others(self) -> Sequence[NodeId]:
        """The members that may be asked, healthiest first; never this node itself."""

    def believed(self, key: bytes) -> Sequence[NodeId]:
        """The members that say that they hold `key`. They may be wrong; asking them corrects that."""

    def unlisted(self) -> Sequence[NodeId]:
        """The members whose key lists are unknown, so that they may hold anything."""

    def is_healthy(self, node: NodeId) -> bool:
        """Whether `node` is worth waiting for, judged by its connection and by other members."""

    def is_sending(self, node: NodeId) -> bool:
        """Whether a large answer from `node` is arriving, which takes longer than others."""

    def name(self, node: NodeId) -> str:
        """The node's name, for people."""

    def away(self) -> Sequence[str]:
        """The names and addresses, for people, of members that do not answer, or have died or left within the hour."""

    async def get(self, node: NodeId, key: bytes, timeout_s: float) -> Reply | None:
        """The payload of `key`."""

    async def claim(self, node: NodeId, key: bytes, encode_s: float, timeout_s: float) -> Reply | None:
        """The payload of `key`, or its owner's answer: the lease to make it in `encode_s`, or that another has it."""

    async def wait_for(self, node: NodeId, key: bytes, timeout_s: float) -> Reply | None:
        """The payload of `key` as soon as a node has made it; "not here" when no node is making it any more."""

    async def release(self, node: NodeId, key: bytes, timeout_s: float) -> None:
        """Give the lease to make `key` back to its owner."""

    async def get_many(
        self, node: NodeId, keys: Sequence[bytes], timeout_s: float
    ) -> dict[bytes, Payload | None] | None:
        """The payload of each of `keys`, or None for "not here"; keys that the node had no time for are left out."""

    async def has(self, node: NodeId, keys: Sequence[bytes], timeout_s: float) -> set[bytes] | None:
        """Which of `keys` the node has; None unless it has answered for all of them."""

    async def put(
        self, node: NodeId, payload: Payload, age_s: float, timeout_s: float, previous: int | None = None
    ) -> messages.Applied | None:
        """Send a payload, as in `messages.Put`. The response's stamp is 0 unless the node recorded a tombstone."""

    async def apply(self, node: NodeId, write: Write) -> messages.Applied | None:
        """Send the tombstones of a write."""

    async def how_soon(self, node: NodeId, encoder: bytes, timeout_s: float) -> Offer | None:
        """How soon the node could encode an image with the encoder of that digest."""

    async def alike(
        self, node: NodeId, key: bytes, mean: NDArray[np.float32], count: int, timeout_s: float
    ) -> messages.Alike | None:
        """The images on the node that are most like that of `key`, whose tokens have this `mean`."""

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
        """The features of `image`, to keep under `key`, or why there are none.

        `is_leased`: this node has the lease to make them, and passes it on.
        """
