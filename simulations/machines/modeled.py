"""Synthetic features with realistic sizes and encode times, derived from the image digest and encoder version.

A simulated day produces millions of entries. To fit them in memory, all payloads have the same body except for the
first token's scale. A store saves only the header and that scale, and reassembles the payload on each read. Nodes still
exchange and validate complete payloads.
"""

from __future__ import annotations

import asyncio
import math
import random
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from hashlib import sha256
from itertools import repeat
from typing import TYPE_CHECKING, Any, cast

import msgspec
import numpy as np
import xxhash
from numpy.typing import NDArray

from ...common.model_source import ModelSource
from ...node.eviction.policy import NO_HINTS, EvictionHints, EvictionPolicy
from ...node.tiers.memory import arena
from ...node.tiers.memory.memory_store import HeapAllocator, MemoryStore
from ...protocol import payload as payloads
from ...protocol import shared_memory
from ...protocol.errors import EncoderBusy, UndecodableImage
from ...protocol.keys import EncoderIdentity, FeatureKey, digest_of
from ...protocol.notes import EMPTY_NOTE, Note
from ...protocol.payload import Codec, EntryVersion, Payload, read_entry_version
from ...protocol.phases import Phase, describe_phase
from ...protocol.quantization import CODE_MAX
from .lanes import slowdown

WAITING_IMAGES_MAX = 64  # The same as the real encoder worker's queue limit.
# The standard deviation of the logarithm of 100 encode times of dinov2-small, on two busy x86 cores.
ENCODE_SIGMA = 0.12
# The same for 290 memory hits over HTTP, from their 10th and 90th percentiles, with five nodes on two x86 cores.
HIT_SIGMA = 0.15
HEADER_BYTES = 192  # The payload header size for a short encoder name, such as the modeled encoder's.
# What a real node's memory tier charges for each entry besides its payload. That nearly doubles a pooled vector.
ENTRY_OVERHEAD_BYTES = arena.ENTRY_BYTES + shared_memory.ENTRY_BYTES
_TOKEN_BYTES_MAX = 2048
_SCALE, _CHECKSUM = struct.Struct("<f"), struct.Struct("<Q")
_CHECKSUM_AT, _CHECKED_FROM, _DIGEST_AT = 8, 16, 64


@dataclass(frozen=True, slots=True)
class Description:
    """The identity and output shape of a modeled encoder."""

    identity: EncoderIdentity
    shape: tuple[int, int]


def _describe_model(tokens: int, dim: int, version: str, name: str = "modelled") -> Description:
    fingerprint = sha256(f"modelled {tokens}x{dim}".encode()).digest()
    return Description(EncoderIdentity(name, version, fingerprint), (tokens, dim))


def shape_of_size(payload_bytes: int) -> tuple[int, int]:
    """Return a (tokens, dim) shape whose INT8 payload is within 0.1% of `payload_bytes`."""
    body_bytes = payload_bytes - HEADER_BYTES
    tokens = math.ceil(body_bytes / _TOKEN_BYTES_MAX)
    return tokens, round(body_bytes / tokens) - _SCALE.size


def _create_codes(tokens: int, dim: int) -> NDArray[np.float32]:
    """Return features that all images can share. Like real features, they are incompressible by LZ4.

    A token of integers whose maximum is 127 quantizes to the same INT8 codes at any scale.
    """
    codes = np.random.default_rng(1).integers(-CODE_MAX, CODE_MAX + 1, (tokens, dim)).astype(np.float32)
    codes[:, 0] = CODE_MAX
    return codes


def sample_encode_times(mean_s: float, seed: int, device: int) -> Iterator[float]:
    """Yield the log-normal durations of a device's encodes. Runs with and without a cache get the same sequence."""
    return _sample_times(mean_s, ENCODE_SIGMA, random.Random(f"{seed}:{device}:encoder"))


def sample_hit_times(mean_s: float, seed: int) -> Iterator[float]:
    """Yield log-normal latencies for memory hits.

    A constant would understate the median latency when just over half of all requests are memory hits.
    """
    return _sample_times(mean_s, HIT_SIGMA, random.Random(f"{seed}:hits"))


def _sample_times(mean_s: float, sigma: float, rng: random.Random) -> Iterator[float]:
    while True:
        yield mean_s * rng.lognormvariate(-(sigma**2) / 2, sigma)


class FeatureModel:
    """Generates (tokens, dim) features that depend only on the image digest and the encoder version."""

    def __init__(self, tokens: int, dim: int, *, name: str = "modelled", version: str = "1") -> None:
        self.description = _describe_model(tokens, dim, version, name)
        self._array = _create_codes(tokens, dim)
        self._templates: dict[tuple[int, int], Payload] = {}

    @property
    def identity(self) -> EncoderIdentity:
        return self.description.identity

    def key(self, digest: bytes) -> FeatureKey:
        """Return the cache key for an image digest under this model."""
        return FeatureKey(digest, self.identity)

    @property
    def placeholder(self) -> NDArray[np.float32]:
        """A shared array of the right shape to pass to `pack`. Do not modify it."""
        return self._array

    def array(self, digest: bytes) -> NDArray[np.float32]:
        """Return the float32 (tokens, dim) features for an image digest."""
        array = self._array.copy()
        array[0] *= np.float32(self._first_scale(digest))
        return array

    def pack(
        self, array: NDArray[np.float32], key: FeatureKey, *, min_fidelity: float = 0.0, note: Note = EMPTY_NOTE
    ) -> Payload:
        """Return the payload for `key` by patching a template, which saves 2 ms of quantization.

        `array` and `note` are ignored. The result equals `payload.encode(self.array(key.digest), key)`.
        """
        shape = self._shape_of(key.digest)
        if shape not in self._templates:
            self._templates[shape] = payloads.encode(_create_codes(*shape), key, min_fidelity=min_fidelity)
        template = self._templates[shape]
        data = bytearray(template.data)  # Patch the digest, scale and checksum (see contributing/protocol.md).
        data[_DIGEST_AT : _DIGEST_AT + len(key.digest)] = key.digest
        _SCALE.pack_into(data, template.body_offset, self._first_scale(key.digest))
        checksum = xxhash.xxh3_64_intdigest(memoryview(data)[_CHECKED_FROM:])
        _CHECKSUM.pack_into(data, _CHECKSUM_AT, checksum)
        return msgspec.structs.replace(template, buffer=memoryview(data), key=key, checksum=checksum)

    def matches(self, payload: Payload, digest: bytes) -> bool:
        """Return whether the key and body of `payload` match this model's output for the image `digest`."""
        if payload.key.digest != digest or payload.key.encoder != self.identity or payload.codec is not Codec.INT8:
            return False
        first = (
            payload.head[-_SCALE.size :] if isinstance(payload, CompactPayload) else payload.data[payload.body_offset :]
        )
        scale: float = _SCALE.unpack_from(first)[0]
        return abs(scale - self._first_scale(digest)) < 1e-6

    def _shape_of(self, digest: bytes) -> tuple[int, int]:
        return self.description.shape

    def _first_scale(self, digest: bytes) -> float:
        """Derive the first token's scale, between 1 and 2, from the image digest and the encoder version."""
        hashed = sha256(digest + self.identity.version.encode()).digest()
        return 1 + int.from_bytes(hashed[:4], "little") / 2**32


class SizedFeatureModel(FeatureModel):
    """Packs the features of each image into a payload of the size that a log gives for it."""

    def __init__(self, payload_bytes: Mapping[bytes, int], *, version: str = "1") -> None:
        """`payload_bytes` is keyed by digest. Each distinct size keeps one payload in memory."""
        super().__init__(2, 8, version=version)
        self._payload_bytes = payload_bytes
        # A node accepts any shape from an encoder that declares none, as it does for a cached function.
        self.description = Description(self.identity, cast("tuple[int, int]", None))

    def _shape_of(self, digest: bytes) -> tuple[int, int]:
        return shape_of_size(self._payload_bytes[digest])


class BodyPool:
    """Interns one payload body per size, excluding its first scale, for all stores in a simulation."""

    def __init__(self) -> None:
        self._tails: dict[int, bytes] = {}

    def split(self, data: memoryview, body_at: int) -> tuple[bytes, bytes]:
        """Split a payload into its unique head and its tail, returning the interned tail if the two are equal."""
        at = body_at + _SCALE.size
        tail = data[at:]
        shared = self._tails.get(len(tail))
        if shared is None:
            shared = self._tails[len(tail)] = bytes(tail)
        # `startswith` compares in place. `==` on a memoryview takes ten times as long as copying it.
        return bytes(data[:at]), shared if shared.startswith(tail) else bytes(tail)


class CompactPayload(Payload, frozen=True):
    """A payload that stores only its head and is reassembled from a shared body on each read."""

    head: bytes = b""
    tail: bytes = b""

    @classmethod
    def from_payload(cls, payload: Payload, bodies: BodyPool) -> CompactPayload:
        """Return a copy of `payload` whose body is interned in `bodies`."""
        header = (getattr(payload, name) for name in Payload.__struct_fields__[1:])
        fields: list[Any] = [None, *header, *bodies.split(payload.data, payload.body_offset)]
        return cls(*fields)

    if not TYPE_CHECKING:

        @property
        def buffer(self) -> memoryview:
            """The complete serialized payload, reassembled on each access."""
            return memoryview(self.head + self.tail)

    @property
    def entry_version(self) -> EntryVersion:
        return read_entry_version(self.head)

    @property
    def nbytes(self) -> int:
        """The payload's size, header included."""
        return len(self.head) + len(self.tail)


class _ModeledAllocator(HeapAllocator):
    """Fits as many entries into a capacity as a real node's arena does."""

    entry_bytes = ENTRY_OVERHEAD_BYTES
    reserve_share = arena.Arena.reserve_share


class CompactMemoryStore(MemoryStore):
    """A memory tier that accounts for full payload sizes but stores shared bodies only once."""

    def __init__(self, capacity_bytes: int, policy: EvictionPolicy[bytes], bodies: BodyPool) -> None:
        super().__init__(capacity_bytes, policy, _ModeledAllocator())
        self._bodies = bodies

    def put(self, payload: Payload, hints: EvictionHints = NO_HINTS, *, may_evict: bool = True) -> bool:
        """Store `payload` in compact form and return whether it was admitted."""
        return super().put(
            payload if isinstance(payload, CompactPayload) else CompactPayload.from_payload(payload, self._bodies),
            hints,
            may_evict=may_evict,
        )


class SimulatedEncoder(ABC):
    """A node's local encoder that has no model to load and no worker process."""

    def __init__(self, description: Description, encode_s: float, lanes: int = WAITING_IMAGES_MAX) -> None:
        self.known = description
        self.lanes = lanes
        self.spec = description.identity.name
        self.source = ModelSource()
        self.encode_s = encode_s
        self.encoded: list[bytes] = []
        """The image, or its digest, of each completed encode."""
        self.canceled_encodes = 0.0
        """The work spent on canceled encodes, in whole encodes. Only `DeviceEncoder` measures it."""
        self.is_running = asyncio.Event()
        """While this is clear, the encoder is stalled and no encode finishes."""
        self.is_running.set()

    @property
    def status(self) -> dict[str, str]:
        return describe_phase(Phase.READY)

    @property
    def is_finishing(self) -> bool:
        """Always False, because cancellation is immediate, as it is between the operations of a torch model."""
        return False

    async def start(self) -> None:  # noqa: B027
        """Do nothing: there is no model to load."""

    async def describe(self) -> Description:
        """Return the encoder's identity and output shape without waiting."""
        return self.known

    @abstractmethod
    async def encode(self, image: bytes) -> NDArray[np.float32]:
        """Return the (tokens, dim) features of `image`."""

    async def close(self) -> None:  # noqa: B027
        """Do nothing: there is no worker process."""


class ModeledEncoder(SimulatedEncoder):
    """An encoder without a queue that sleeps for `encode_s` and returns features that depend only on the image."""

    def __init__(self, encode_s: float = 0.06, tokens: int = 4, dim: int = 8, version: str = "1") -> None:
        super().__init__(_describe_model(tokens, dim, version), encode_s)

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        """Return (tokens, dim) features seeded by the image's digest. Raises `UndecodableImage` if `image` is empty."""
        if not image:
            raise UndecodableImage("the image is empty")
        await asyncio.sleep(self.encode_s)
        await self.is_running.wait()
        self.encoded.append(image)
        generator = np.random.default_rng(int.from_bytes(digest_of(image)[:8], "little"))
        return generator.standard_normal(self.known.shape, dtype=np.float32)


class DeviceEncoder(SimulatedEncoder):
    """A simulated local encoder with a bounded queue, which takes `encode_s` on average for a lone image.

    Like a preset, it runs up to `lanes` images at once and divides its cores among them.
    """

    def __init__(
        self,
        model: FeatureModel,
        encode_s: float,
        digest: Callable[[bytes], bytes] = digest_of,
        *,
        is_packed_later: bool = False,
        times_s: Iterator[float] | None = None,
        lanes: int = 1,
    ) -> None:
        """Create an encoder that returns the features of `model`.

        Args:
            digest: Computes an image's digest. Simulations use the digest itself as the image.
            is_packed_later: Return a placeholder array, because the caller uses `FeatureModel.pack`.
            times_s: The duration of each encode, usually from `sample_encode_times`. The default has no jitter.
        """
        super().__init__(model.description, encode_s, lanes)
        self._times_s = times_s or repeat(encode_s)
        self.model = model
        self._is_packed_later = is_packed_later
        self._digest = digest
        self._free_lanes = asyncio.Semaphore(lanes)
        self._running = 0
        self._changed: asyncio.Future[None] | None = None
        self._waiting = 0

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        """Return the (tokens, dim) features of `image`. Raises `EncoderUnavailable` if the queue is full."""
        if self._waiting >= WAITING_IMAGES_MAX:
            raise EncoderBusy(f"the encoder queue is full ({WAITING_IMAGES_MAX} images)", retry_after_s=1)
        self._waiting += 1
        try:
            async with self._free_lanes:
                await self._compute(next(self._times_s))
                await self.is_running.wait()
        finally:
            self._waiting -= 1
        self.encoded.append(self._digest(image))
        return self.model.placeholder if self._is_packed_later else self.model.array(self._digest(image))

    async def _compute(self, work_s: float) -> None:
        """Sleep for an image that would take `work_s` alone, at a speed that follows the number of running images."""
        loop = asyncio.get_running_loop()
        left_s = work_s
        self._count_running(1)
        try:
            while True:
                self._changed = self._changed or loop.create_future()
                began, factor = loop.time(), slowdown(self._running)
                try:
                    has_changed, _ = await asyncio.wait([self._changed], timeout=max(0.0, left_s * factor))
                finally:
                    left_s -= (loop.time() - began) / factor
                if not has_changed:
                    return
        except asyncio.CancelledError:
            if work_s:
                self.canceled_encodes += 1 - left_s / work_s
            raise
        finally:
            self._count_running(-1)

    def _count_running(self, change: int) -> None:
        self._running += change
        if self._changed is not None:
            self._changed.set_result(None)
            self._changed = None
