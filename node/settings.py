"""A node's settings, and the interface of its encoder."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from ..protocol import messages
from .eviction.policies import POLICY_USUAL
from .lookup.lookup import Encoder
from .peers.cost import ONLY_TIME, Prices
from .peers.offers import Delegate
from .validity.write_order import TOMBSTONES_MAX

if TYPE_CHECKING:
    from ..common.network.base import Address
    from ..protocol.keys import EncoderIdentity


class _Described(Protocol):
    @property
    def identity(self) -> EncoderIdentity: ...

    @property
    def shape(self) -> tuple[int, int]: ...


class LocalEncoder(Encoder, Protocol):
    """A node's encoder: `edgecache.encoder.worker.worker.EncoderWorker` is one, a simulation gives another."""

    @property
    def known(self) -> _Described | None:
        """Its description, if it is known without loading the model."""

    async def start(self) -> None:
        """Begin to load; returns at once."""

    async def described(self) -> _Described:
        """Its description; EncoderUnavailable if there is none."""

    async def close(self) -> None:
        """End it."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of a node, fixed at its start."""

    name: str
    cluster: str
    copies: int
    memory_bytes: int
    peer_listen: Address
    http: Address
    """Where it listens for HTTP; port 0 if others cannot reach it."""
    advertise: Address | None = None
    """Where peers reach it, if that is elsewhere than where it listens."""
    seeds: tuple[Address, ...] = ()
    eviction: str = POLICY_USUAL
    """The one of `eviction.policies.POLICIES` that picks what to evict when memory is full."""
    spares_disk: bool = False
    """Whether the disk gets only features that are used a second time."""
    is_secured: bool = False
    """Whether `network` accepts only peers with the cluster key."""
    is_cloud: bool = False
    """Whether it is a cloud node: it only answers nodes that dial it, and has no members."""
    prices: Prices = ONLY_TIME
    """The price of energy."""
    delegate: Delegate = Delegate.AUTO
    """When another member encodes an image for this node."""
    share_with: int | None = None
    """The group whose programs may read this node's memory, besides those of its own user."""
    max_age_s: float | None = None
    """The age at which entries expire, or None for no limit."""
    strict_width: bool = False
    """Whether to refuse a put whose width differs from that of its encoder's other features."""
    tombstones_max: int = TOMBSTONES_MAX
    abilities: int = (
        messages.ZSTD
        | messages.CUT
        | messages.DELTA
        | messages.PAYLOAD_2
        | messages.IMAGES
        | messages.LOOKS
        | messages.ACTIVITY
        | messages.ALIKE
        | messages.ORDERED
    )
    """The abilities that its Hello announces."""
