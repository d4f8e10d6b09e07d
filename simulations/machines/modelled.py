"""Modelled encoding: features of the right size, bound to image and version, that take an encoder's time.

A simulated day has millions of features. To fit into memory, all images share most of their body: only the first
token's scale differs. A store keeps each payload's head and that scale, and rebuilds the rest for each read. Nodes
still send each other whole payloads, and check them as usual.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from dataclasses import dataclass, replace
from hashlib import sha256

import numpy as np
import xxhash
from numpy.typing import NDArray

from ...node.eviction.policy import NO_FACTS, EvictionPolicy, Facts
from ...node.store.memory.memory import MemoryStore
from ...protocol import payload as payloads
from ...protocol.errors import EncoderUnavailable
from ...protocol.keys import EncoderIdentity, FeatureKey, digest_of
from ...protocol.payload import Codec, Label, Payload, read_label
from ...protocol.quantization import CODE_MAX

WAITING_IMAGES_MAX = 64  # as in encoder/worker/worker.py
_SCALE, _CHECKSUM = struct.Struct("<f"), struct.Struct("<Q")
_CHECKSUM_AT, _CHECKED_FROM, _DIGEST_AT = 8, 16, 64


@dataclass(frozen=True, slots=True)
class Description:
    """A modelled encoder's description of itself."""

    identity: EncoderIdentity
    shape: tuple[int, int]


class FeatureModel:
    """Makes features (tokens, dim) that depend only on image and version."""

    def __init__(self, tokens: int, dim: int, *, name: str = "modelled", version: str = "1") -> None:
        fingerprint = sha256(f"modelled {tokens}x{dim}".encode()).digest()
        self.description = Description(EncoderIdentity(name, version, fingerprint), (tokens, dim))
        # Whole numbers with ±127 in each token are their own INT8 codes, whatever the scale: so all images share the
        # codes, and lz4 cannot compress them, like real features.
        codes = np.random.default_rng(1).integers(-CODE_MAX, CODE_MAX + 1, (tokens, dim)).astype(np.float32)
        codes[:, 0] = CODE_MAX
        self._array = codes
        self._packed: Payload | None = None

    @property
    def identity(self) -> EncoderIdentity:
        """The encoder's identity."""
        return self.description.identity

    def key(self, digest: bytes) -> FeatureKey:
        """The key of an image's features."""
        return FeatureKey(digest, self.identity)

    @property
    def blank(self) -> NDArray[np.float32]:
        """An array of the right shape for `pack`; do not change it."""
        return self._array

    def array(self, digest: bytes) -> NDArray[np.float32]:
        """The features of an image, float32 (tokens, dim)."""
        array = self._array.copy()
        array[0] *= np.float32(self._first_scale(digest))
        return array

    def pack(self, array: NDArray[np.float32], key: FeatureKey, *, min_fidelity: float = 0.0) -> Payload:
        """The result of `payload.encode` for `array(key.digest)`, without the 2 ms of quantising."""
        if self._packed is None:
            self._packed = payloads.encode(self._array, key, min_fidelity=min_fidelity)
        packed = self._packed
        data = bytearray(packed.data)  # replace digest, scale and checksum: docs/protocol.md
        data[_DIGEST_AT : _DIGEST_AT + len(key.digest)] = key.digest
        _SCALE.pack_into(data, packed.body_at, self._first_scale(key.digest))
        checksum = xxhash.xxh3_64_intdigest(memoryview(data)[_CHECKED_FROM:])
        _CHECKSUM.pack_into(data, _CHECKSUM_AT, checksum)
        return replace(packed, held=memoryview(data), key=key, checksum=checksum)

    def made(self, payload: Payload, digest: bytes) -> bool:
        """Whether `payload`, by key and body, is what this model makes of that image."""
        if payload.key.digest != digest or payload.key.encoder != self.identity or payload.codec is not Codec.INT8:
            return False
        first = payload.head[-_SCALE.size :] if isinstance(payload, HeadOnly) else payload.data[payload.body_at :]
        scale: float = _SCALE.unpack_from(first)[0]
        return abs(scale - self._first_scale(digest)) < 1e-6

    def _first_scale(self, digest: bytes) -> float:
        """The scale of the first token, between 1 and 2."""
        drawn = sha256(digest + self.identity.version.encode()).digest()
        return 1 + int.from_bytes(drawn[:4], "little") / 2**32


class Bodies:
    """The bodies that images share, without their first scale, one per size; for all stores of a simulation."""

    def __init__(self) -> None:
        self._tails: dict[int, bytes] = {}

    def split(self, data: memoryview, body_at: int) -> tuple[bytes, bytes]:
        """A payload's bytes as its own head, and a tail that is shared if all images have it."""
        at = body_at + _SCALE.size
        tail = data[at:]
        shared = self._tails.get(len(tail))
        if shared is None:
            shared = self._tails[len(tail)] = bytes(tail)
        # Comparing with a memoryview by `==` takes ten times as long as copying it; this compares in place.
        return bytes(data[:at]), shared if shared.startswith(tail) else bytes(tail)


class HeadOnly(Payload):
    """A payload whose body is rebuilt for each read."""

    __slots__ = ("_nbytes", "_tail", "head")
    head: bytes
    _nbytes: int
    _tail: bytes

    @classmethod
    def of(cls, payload: Payload, bodies: Bodies) -> HeadOnly:
        """`payload` with a shared body."""
        head, tail = bodies.split(payload.data, payload.body_at)
        self = object.__new__(cls)
        for name in ("key", "codec", "compression", "tokens", "dim", "fidelity", "checksum", "body_at", "knows"):
            object.__setattr__(self, name, getattr(payload, name))
        object.__setattr__(self, "head", head)
        object.__setattr__(self, "_tail", tail)
        object.__setattr__(self, "_nbytes", len(head) + len(tail))
        return self

    @property
    def held(self) -> memoryview:
        """The whole payload."""
        return memoryview(self.head + self._tail)

    @property
    def label(self) -> Label:
        return read_label(self.head)

    @property
    def nbytes(self) -> int:
        """The payload's size, header included."""
        return self._nbytes


class HeadsStore(MemoryStore):
    """A memory tier that counts whole payloads and keeps only heads."""

    def __init__(self, capacity_bytes: int, policy: EvictionPolicy[bytes], bodies: Bodies) -> None:
        super().__init__(capacity_bytes, policy)
        self._bodies = bodies

    def put(self, payload: Payload, facts: Facts = NO_FACTS) -> bool:
        """Keep `payload`; the store's copy shares its body with others."""
        return super().put(payload if isinstance(payload, HeadOnly) else HeadOnly.of(payload, self._bodies), facts)


class DeviceEncoder:
    """Encodes one image at a time, each in `encode_s` (`settings.LocalEncoder`)."""

    def __init__(
        self,
        model: FeatureModel,
        encode_s: float,
        digest: Callable[[bytes], bytes] = digest_of,
        *,
        is_packed_later: bool = False,
    ) -> None:
        """`digest` computes an image's digest; without pictures, images can be their own digests.

        `is_packed_later`: the features go through `FeatureModel.pack`, which needs no array.
        """
        self.model = model
        self._is_packed_later = is_packed_later
        self.encode_s = encode_s
        self.encoded: list[bytes] = []  # digests of images
        self._digest = digest
        self._turn = asyncio.Lock()
        self._waiting = 0

    @property
    def known(self) -> Description:
        """Its description."""
        return self.model.description

    @property
    def is_finishing(self) -> bool:
        """Always False: it stops at once, like a torch model between two operations."""
        return False

    async def start(self) -> None:
        """Do nothing: there is no model to load."""

    async def described(self) -> Description:
        """Its description, known at once."""
        return self.known

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        """Features (tokens, dim) of the image; EncoderUnavailable if too many images wait."""
        if self._waiting >= WAITING_IMAGES_MAX:
            raise EncoderUnavailable(f"{WAITING_IMAGES_MAX} images wait already", retry_after_s=1)
        self._waiting += 1
        try:
            async with self._turn:
                await asyncio.sleep(self.encode_s)
        finally:
            self._waiting -= 1
        self.encoded.append(self._digest(image))
        return self.model.blank if self._is_packed_later else self.model.array(self._digest(image))

    async def close(self) -> None:
        """Do nothing: there is no process to end."""
