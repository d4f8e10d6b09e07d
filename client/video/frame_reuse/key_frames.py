"""Stores the key frames of named streams in the cluster.

A stream's record lists its latest key frames. Each thumbnail is a separate entry under its frame's digest, so deleting
a frame also deletes its thumbnail. No method raises or waits long if the cluster is unavailable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING

import numpy as np

from ....protocol.errors import EdgeCacheError
from ....protocol.input_tensor import InputTensor
from ....protocol.keys import UNNAMED
from ....protocol.links import thumbnail_identity
from ...calls import tensors
from ...requests.requests import GetRequest, LocateRequest

if TYPE_CHECKING:
    from ....protocol.features import Features
    from ....protocol.keys import EncoderIdentity
    from ...models import RequestOptions
    from ...requests.pipeline import RequestPipeline
    from ...transports.shared_memory import SharedMemoryTransport


class _RecordRequest(GetRequest):
    """Avoids shared memory, whose reads a node examines later. It would take an overwritten record for features."""

    def read_memory(self, memory: SharedMemoryTransport) -> bool:
        return False


class KeyFrameStore:
    """Reads and writes stream records and thumbnails."""

    def __init__(
        self, calls: RequestPipeline, options: Callable[[str | None, str | None, None], RequestOptions]
    ) -> None:
        """Create a store. `options(encoder, version, None)` must return the client's request options."""
        self._calls = calls
        self._options = options

    async def get_features(self, digest: bytes) -> Features | None:
        """Return the features of a key frame, or None on a miss or an error."""
        return await self._get(digest, None, None)

    async def get_record(self, stream: str, encoder: EncoderIdentity) -> Mapping[str, object]:
        """Return the entries of a stream, newest first. Records from older clients have thumbnails as values."""
        digest = _digest_of_record(stream, encoder)
        if not await self._exists(digest, UNNAMED, no_wait=True):
            return {}
        with suppress(EdgeCacheError):
            request = _RecordRequest(digest, self._options(UNNAMED, None, None), no_wait=True)
            if (record := await self._calls.run(request, strict=True)) is not None:
                return record.note
        return {}

    async def put_record(self, stream: str, encoder: EncoderIdentity, entries: Iterable[str]) -> None:
        """Replace the list of a stream's key frames with `entries`."""
        options = self._options(UNNAMED, None, None)
        await self._put(_digest_of_record(stream, encoder), options, dict.fromkeys(entries, ""), fill=False)

    async def get_thumbnail(self, digest: bytes, encoder: EncoderIdentity, entry: str) -> object:
        """Return the pixels of a key frame, or None."""
        thumbnail_encoder = thumbnail_identity(encoder)
        found = await self._get(digest, thumbnail_encoder.name, thumbnail_encoder.version)
        return None if found is None else found.note.get(entry)

    async def put_thumbnail(self, digest: bytes, encoder: EncoderIdentity, entry: str, pixels: object) -> None:
        """Store a thumbnail, unless its frame has been deleted since it was encoded."""
        thumbnail_encoder = thumbnail_identity(encoder)
        options = self._options(thumbnail_encoder.name, thumbnail_encoder.version, None)
        if not await self._exists(digest):
            return
        await self._put(digest, options, {entry: pixels}, fill=True)
        if not await self._exists(digest):  # A delete overtook the put.
            await self._put(digest, options, {}, fill=False)

    async def _exists(self, digest: bytes, encoder: str | None = None, *, no_wait: bool = False) -> bool:
        """Return whether an entry is cached. Reading it would count as a hit or a miss."""
        with suppress(EdgeCacheError):
            request = LocateRequest(digest, self._options(encoder, None, None), no_wait=no_wait)
            return await self._calls.run(request) is not None
        return False

    async def _get(self, digest: bytes, encoder: str | None, version: str | None) -> Features | None:
        """Look up a cache entry. Return None on a miss or an error."""
        with suppress(EdgeCacheError):
            return await self._calls.get(digest, self._options(encoder, version, None), no_wait=True)
        return None

    async def _put(self, digest: bytes, options: RequestOptions, note: Mapping[str, object], *, fill: bool) -> None:
        """Store `note` as the metadata of a placeholder entry, ignoring errors."""
        with suppress(EdgeCacheError):
            empty = InputTensor.from_array(np.zeros((1, 1), np.float32))
            await self._calls.put(digest, empty, options, note=tensors.convert_note(note), fill=fill)


def _digest_of_record(stream: str, encoder: EncoderIdentity) -> bytes:
    """Return the digest under which the record of `stream` is stored for `encoder`."""
    return sha256(b"edgecache stream\0" + encoder.digest + stream.encode("utf-8", "surrogatepass")).digest()
