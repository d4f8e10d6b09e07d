"""The shared-memory transport, which reads features directly from the memory of the node on this machine.

`protocol/shared_memory.py` defines the layout. Each entry is guarded by a seqlock: a reader finds the entry, compares
the full key, decodes the features in place, and then checks that the sequence number has not changed. Anything missing
or uncertain falls back to the socket. Socket responses also reveal which encoder a name and version resolve to, and the
node increments a generation counter whenever that may have changed.

The C extension (`protocol/_shared.h`), if built, handles all but the rare entries that are compressed or have a note.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import socket
import time
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from ...common import system
from ...compat import aio
from ...protocol import native
from ...protocol import shared_memory as layout
from ...protocol.atomics import WORD_BYTES, is_supported, make_word_reader
from ...protocol.codecs import Body, Codec
from ...protocol.features import Features, Source
from ...protocol.input_tensor import DecodedTensor, FloatType
from ...protocol.keys import PACKED_KEY_BYTES, FeatureKey
from ...protocol.namespaces import storage_digest
from ...protocol.notes import EMPTY_NOTE, unpack_note
from ...protocol.payload import Compression, Payload
from ...protocol.shared_memory import (
    CHAIN_MAX,
    ENTRY_METADATA,
    ENTRY_WORDS,
    FIELDS,
    FIELDS_AT,
    NEXT_WORD,
    RING,
    RING_WORD,
)
from .buffer_pool import BufferPool, can_share_buffer, create_scheduler
from .decoded_features import DecodedFeatures
from .pins import PinTable

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from numpy.typing import NDArray

    from ...protocol.keys import EncoderIdentity
    from ..models import RequestOptions

ATTACH_TIMEOUT_S = 10.0  # Attaching runs in the background, so no request waits for it.
# A node whose heartbeat is older than this may be hung and missing invalidations.
HEARTBEAT_TIMEOUT_NS = 3_000_000_000
RESOLVED_ENCODERS_MAX = 64
READ_ATTEMPTS_MAX = 3
COMPRESSED_VALUES_MAX = 2048  # Larger compressed entries use the socket.
_METADATA_BYTES = FIELDS_AT + ENTRY_METADATA.size
_TYPES = slice(layout.TYPE_AT, None, _METADATA_BYTES)


class _ResolvedEncoder:
    """The encoder that a requested name and version resolved to in one resolver generation."""

    __slots__ = ("encoder", "generation", "shape")

    def __init__(self, encoder: EncoderIdentity, generation: int) -> None:
        self.encoder = encoder
        self.generation = generation
        self.shape = (0, 0)
        """The (tokens, dim) of the last features read, which almost always predicts the next shape."""


def _build_features(
    digests: Sequence[bytes],
    metadata: bytearray,
    encoder: EncoderIdentity,
    node: str,
    array: NDArray[np.float32],
    index: int,
) -> Features:
    """Build the complete `Features` for item `index` of a batch, from the entry fields copied into `metadata`."""
    _, _, _, _, _, codec, _, kind, fidelity, _ = ENTRY_METADATA.unpack_from(
        metadata, index * _METADATA_BYTES + FIELDS_AT
    )
    values, key = DecodedTensor(array, FloatType(kind)), FeatureKey(digests[index], encoder)
    return Features(values, key, fidelity, Codec(codec).label, Source.MEMORY, node)


class SharedMemoryTransport:
    """A thread-safe reader of a node's memory, which it maps read-only."""

    def __init__(
        self,
        memory_fd: int,
        page_fd: int,
        node: str,
        schedule: Callable[[Callable[[], None]], object] = lambda call: None,
        connection: socket.socket | None = None,
    ) -> None:
        """Map the node's memory and this client's writable page. The caller still owns both file descriptors.

        `node` is the node's name, and `schedule` is passed to `BufferPool`. Pinning requires a `connection` to the
        node; without one, `view` copies.

        Raises:
            ValueError: If the layout is incompatible or the platform lacks ordered memory loads.
        """
        if not is_supported():
            raise ValueError("ordered memory loads on this processor require the C extension")
        self._map = mmap.mmap(memory_fd, 0, access=mmap.ACCESS_READ)
        self._load = load = make_word_reader(self._map)
        if load(layout.LAYOUT_WORD) != layout.LAYOUT:
            raise ValueError("the node's shared memory has an incompatible layout")
        self._chains = load(layout.CHAINS_WORD)
        self._entries = load(layout.ENTRIES_AT_WORD) // WORD_BYTES
        self._page = mmap.mmap(page_fd, layout.PAGE_BYTES)
        self._page_words = memoryview(self._page).cast("Q")
        self._node = node
        self._buffers = BufferPool(schedule)
        self._pins = PinTable(self._page_words, connection)
        self._resolved: dict[tuple[str | None, str | None], _ResolvedEncoder] = {}

    @property
    def generation(self) -> int:
        """The resolver generation, which changes whenever a name may resolve to a different encoder."""
        return self._load(layout.GENERATION_WORD)

    @property
    def is_alive(self) -> bool:
        """Whether the node's heartbeat is recent."""
        heartbeat_ns = self._load(layout.HEARTBEAT_WORD)
        return (
            0 <= time.monotonic_ns() - heartbeat_ns <= HEARTBEAT_TIMEOUT_NS
        )  # A container's own clock can make it negative.

    def record_encoder(self, options: RequestOptions, encoder: EncoderIdentity, generation: int) -> None:
        """Record that `options` resolved to `encoder`. `generation` must have been read before the request was sent."""
        if len(self._resolved) >= RESOLVED_ENCODERS_MAX:
            self._resolved.clear()
        self._resolved[options.encoder, options.version] = _ResolvedEncoder(encoder, generation)

    def is_resolved(self, options: RequestOptions) -> bool:
        """Return whether the encoder for `options` is known, so that `get` can find almost any entry in memory."""
        return self._get_resolved(options) is not None

    def _get_resolved(self, options: RequestOptions) -> _ResolvedEncoder | None:
        """Return the encoder that `options` resolved to, or None if that is unknown or stale or the node is hung."""
        resolved = self._resolved.get((options.encoder, options.version))
        is_current = resolved is not None and resolved.generation == self._load(layout.GENERATION_WORD)
        return resolved if is_current and self.is_alive else None

    def estimate_bytes(self, options: RequestOptions, *, copy: bool = True) -> int:
        """Estimate the bytes that `get` (or `view`, without `copy`) writes for one hit. Returns 0 if unknown."""
        resolved = self._resolved.get((options.encoder, options.version))
        size = 0 if resolved is None else 4 * resolved.shape[0] * resolved.shape[1]
        return size if copy or not self._pins.fits_budget(size) else 0

    def get(self, digest: bytes, options: RequestOptions, resolved: _ResolvedEncoder | None = None) -> Features | None:
        """Return a decoded copy of the features of `digest`, or None on a miss or if the encoder is unresolved."""
        resolved = resolved or self._get_resolved(options)
        if resolved is None:
            return None
        packed = storage_digest(digest, options.namespace) + resolved.encoder.digest
        tokens, dim = resolved.shape
        if native.is_built and not native.has_shared(self._map, packed):  # A miss need not allocate an array.
            return None
        if native.is_built and tokens:
            values = self._buffers.allocate_array(tokens, dim)
            min_fidelity, metadata = (
                -1.0 if options.min_fidelity is None else options.min_fidelity,
                bytearray(_METADATA_BYTES),
            )
            if native.read_shared(self._map, self._page, packed, min_fidelity, tokens, dim, values, metadata):
                values.setflags(write=False)  # This is faster than assigning to `flags.writeable`.
                load_metadata = partial(_build_features, [digest], metadata, resolved.encoder, self._node)
                return DecodedFeatures(values, load_metadata, 0, metadata[_TYPES])
        return self._get_slow(digest, packed, options, resolved)

    def view(self, digest: bytes, options: RequestOptions) -> Features | None:
        """Return the undecoded features of `digest`, or None on a miss or if the encoder is unresolved.

        The payload is pinned in the node's memory if possible, and copied otherwise.
        """
        self._pins.request_budget()
        if (resolved := self._get_resolved(options)) is None:
            return None
        packed = storage_digest(digest, options.namespace) + resolved.encoder.digest
        for _ in range(READ_ATTEMPTS_MAX):
            word, seq, fields = self._find_entry(packed)
            if fields is None:
                return None
            offset, size, tokens, dim, body_at, codec, compression, _, fidelity, _, _ = fields
            if options.min_fidelity is not None and fidelity < options.min_fidelity:
                return None
            data = self._pins.pin(self._map, offset, size) or self._copy_range(offset, size)
            if self._load(word) == seq:  # Seqlock: the entry did not change before it was pinned or copied.
                self._record_access(word, seq)
                resolved.shape = tokens, dim
                key, checksum = FeatureKey(digest, resolved.encoder), int.from_bytes(data[8:16], "little")
                payload = Payload(
                    data, key, Codec(codec), Compression(compression), tokens, dim, fidelity, checksum, body_at
                )
                return Features(payload, key, fidelity, payload.codec.label, Source.MEMORY, self._node)
        return None

    def _copy_range(self, offset: int, size: int) -> memoryview:
        """Copy a range of the node's memory. The copy may be torn, so the caller must check the seqlock."""
        copy = self._buffers.allocate(size)
        copy[:] = memoryview(self._map)[offset : offset + size]
        return copy.toreadonly()

    def get_many(self, digests: Sequence[bytes], options: RequestOptions) -> Sequence[Features | None]:
        """Return a decoded copy of the features of each digest, in order, with None for each miss."""
        found = self.get_many_native(digests, options) or [None] * len(digests)
        if all(found):
            return found
        if (resolved := self._get_resolved(options)) is None:
            return found
        return [hit or self.get(digest, options, resolved) for digest, hit in zip(digests, found, strict=True)]

    def get_many_native(self, digests: Sequence[bytes], options: RequestOptions) -> Sequence[Features | None]:
        """Decode a batch of small features with one call to the C extension, or return nothing if that cannot work.

        This fast path may also return None for a hit, such as one with an unexpected shape.
        """
        if (resolved := self._get_resolved(options)) is None:
            return ()
        (tokens, dim), count = resolved.shape, len(digests)
        if (
            not native.is_built
            or not tokens
            or not can_share_buffer(count, tokens, dim)
            or options.min_fidelity is not None
        ):
            return ()
        encoder = resolved.encoder.digest
        stored_digests = (
            digests if options.namespace is None else [storage_digest(digest, options.namespace) for digest in digests]
        )
        packed = encoder.join(stored_digests) + encoder
        if len(packed) != count * PACKED_KEY_BYTES:
            return ()
        values = self._buffers.allocate_batch(count, tokens, dim)
        metadata = bytearray(count * _METADATA_BYTES)
        hit_count = native.read_shared(self._map, self._page, packed, -1.0, tokens, dim, values, metadata)
        values.setflags(write=False)
        load_metadata = partial(_build_features, digests, metadata, resolved.encoder, self._node)
        found = DecodedFeatures.wrap_batch(values, load_metadata, metadata[_TYPES])
        if hit_count == count:
            return found
        numbers = np.frombuffer(metadata, np.uint64)[NEXT_WORD :: _METADATA_BYTES // WORD_BYTES]  # 0 marks a miss.
        return [features if number else None for features, number in zip(found, numbers.tolist(), strict=True)]

    def _get_slow(
        self, digest: bytes, packed: bytes, options: RequestOptions, resolved: _ResolvedEncoder
    ) -> Features | None:
        """Read an entry of any shape, with its note, without requiring the C extension.

        Returns None on a miss, or if the entry changes during every attempt.
        """
        for _ in range(READ_ATTEMPTS_MAX):
            word, seq, fields = self._find_entry(packed)
            if fields is None:
                return None
            offset, size, tokens, dim, body_at, codec, compression, kind, fidelity, note_bytes, _ = fields
            if options.min_fidelity is not None and fidelity < options.min_fidelity:
                return None
            if compression:  # Such as the padded rows of a cached function's result.
                if tokens * dim > COMPRESSED_VALUES_MAX:
                    return None
                data, key = memoryview(self._map[offset : offset + size]), FeatureKey(digest, resolved.encoder)
                if self._load(word) != seq:
                    continue
                self._record_access(word, seq)
                checksum = int.from_bytes(data[8:16], "little")
                payload = Payload(
                    data, key, Codec(codec), Compression(compression), tokens, dim, fidelity, checksum, body_at
                )
                return Features(payload, key, fidelity, payload.codec.label, Source.MEMORY, self._node)
            values = self._decode(offset + body_at, codec, tokens, dim)
            note = self._map[offset + size - note_bytes : offset + size] if note_bytes else b""
            if self._load(word) == seq:  # Seqlock: an unchanged sequence number means the read was consistent.
                self._record_access(word, seq)
                resolved.shape = tokens, dim
                return Features(
                    DecodedTensor(values, FloatType(kind)),
                    FeatureKey(digest, resolved.encoder),
                    fidelity,
                    Codec(codec).label,
                    Source.MEMORY,
                    self._node,
                    note=unpack_note(note) if note else EMPTY_NOTE,
                )
        return None

    def _find_entry(self, packed: bytes) -> tuple[int, int, tuple[Any, ...] | None]:
        """Search a packed key's hash chain.

        Return the entry's word index, sequence number and fields (None on a miss).
        """
        load = self._load
        number = load(layout.CHAINS_AT // WORD_BYTES + layout.chain_index(packed, self._chains))
        for _ in range(CHAIN_MAX):
            if not number:
                break
            word = self._entries + number * ENTRY_WORDS
            seq = load(word)
            fields = FIELDS.unpack_from(self._map, word * WORD_BYTES + FIELDS_AT)
            if fields[-1] == packed and not seq & 1 and load(word) == seq:
                return word, seq, fields
            number = load(word + NEXT_WORD)
        return 0, 0, None

    def _decode(self, offset: int, codec: int, tokens: int, dim: int) -> NDArray[np.float32]:
        """Decode the payload body at `offset`. The result may be torn, so the caller must check the seqlock."""
        values = self._buffers.allocate_array(tokens, dim)
        if native.is_built:
            native.decode(self._map, offset, codec, tokens, dim, values.data)
            return values
        body = Body(Codec(codec), memoryview(self._map)[offset:], tokens, dim)
        if codec == Codec.INT8:
            np.multiply(body.values, body.scales[:, None], out=values)
        else:
            with np.errstate(all="ignore"):
                values[:] = body.array()
        return values

    def _record_access(self, word: int, seq: int) -> None:
        """Report a hit through the access ring that the node reads. A race between threads may lose one access."""
        page, number = self._page_words, (word - self._entries) // ENTRY_WORDS
        count = page[layout.ACCESS_COUNT_WORD]
        page[RING_WORD + count % RING] = number << layout.SEQ_BITS | seq & layout.SEQ_MASK
        page[layout.ACCESS_COUNT_WORD] = count + 1


async def attach_memory(address: str, node: str) -> tuple[SharedMemoryTransport, socket.socket] | None:
    """Request a local node's shared memory at the Unix socket `address`, and map it.

    Returns the transport and the socket, or None if the memory is unavailable. The node maintains the memory while the
    socket is open, and closes the socket when it exits.
    """
    loop, connection = asyncio.get_running_loop(), system.unix_socket()
    descriptors: list[int] = []
    try:
        connection.setblocking(False)
        connection.connect(address)
        readable = loop.create_future()

        def on_readable() -> None:
            if not readable.done():  # The client may be closed just as the response arrives.
                readable.set_result(None)

        loop.add_reader(connection, on_readable)
        try:
            async with aio.timeout(ATTACH_TIMEOUT_S):
                await readable
        finally:
            loop.remove_reader(connection)
        descriptors = system.receive_descriptors(connection, 2)
        memory, page = descriptors

        return SharedMemoryTransport(memory, page, node, create_scheduler(), connection), connection
    except BaseException as error:
        connection.close()
        if isinstance(error, OSError | ValueError):  # OSError includes TimeoutError.
            return None
        raise
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
