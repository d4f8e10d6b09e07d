"""The sets of comparable embeddings that a node indexes, and how each is extracted from stored entries.

Unnamed features of one encoder digest may have several dimensions, so the dimension is part of a space's identity.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from typing import TYPE_CHECKING, Any

import numpy as np
import xxhash

from ...protocol import native
from ...protocol import payload as payloads
from ...protocol.errors import CorruptPayload
from ...protocol.label_records import unpack_record
from ...protocol.links import label_encoder
from ...protocol.pooling import Pooling, normalize, pool_payload
from .vectors import Embeddings

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from numpy.typing import NDArray

    from ...protocol.labels import LabelQuery
    from ...protocol.payload import Payload

_SIGHTING = np.dtype([("camera", np.uint64), ("first_s", np.float64), ("last_s", np.float64)])


@dataclass(frozen=True, slots=True)
class FeatureSpace:
    """The searchable features of one encoder digest.

    A key does not reveal whether it is in a namespace, so only payloads that are marked as searchable count.
    """

    encoder: bytes
    pooling: Pooling
    dim: int
    _headers: dict[int, bytes] = field(default_factory=dict, compare=False)
    """By payload size, the header of a searchable single embedding. C decodes entries of that format in bulk."""

    def extract(self, digests: list[bytes], entries: Sequence[bytes | memoryview]) -> Embeddings:
        """Return the embeddings of the serialized `entries` that are intact and belong to this space."""
        vectors, found, at = np.empty((len(digests), self.dim), np.float32), list[bytes](), 0
        for size, run in groupby(map(len, entries)):
            end = at + len(list(run))
            while at < end:
                out, decoded = vectors[len(found) :][: end - at], 0
                if header := self._headers.get(size):
                    decoded = native.read_payloads(
                        b"".join(entries[at:end]), b"".join(digests[at:end]), header, -1, out
                    )
                decoded = decoded or self._pool(digests[at], entries[at], out[0])
                found += digests[at : at + decoded]
                at += max(decoded, 1)
        return Embeddings(found, normalize(vectors[: len(found)]))

    def extract_from_labels(
        self,
        digests: Sequence[bytes],
        headers: Sequence[bytes | memoryview | None],
        records: Sequence[bytes | memoryview | None],
    ) -> Embeddings:
        """Return the embeddings in those label `records` that describe the searchable features with these `headers`."""
        labels = label_encoder(self.encoder).digest
        found, vectors = [], []
        for digest, header, data in zip(digests, headers, records, strict=False):
            summary = payloads.read_summary(header, digest) if header else None
            entry = _parse(data, digest + labels) if data else None
            if summary is None or not summary.is_searchable or entry is None:
                continue
            record = unpack_record(entry, 0)
            if record is None or record.features_stamp != summary.entry_version.stamp:
                continue
            if (vector := record.get_embedding(self.pooling, self.dim)) is not None:
                found.append(digest)
                vectors.append(vector)
        return Embeddings(found, normalize(np.array(vectors, np.float32).reshape(-1, self.dim)))

    def _pool(self, digest: bytes, entry: bytes | memoryview, out: NDArray[np.float32]) -> bool:
        """Write the embedding of one entry to `out`, or return False if it has none in this space."""
        payload = _parse(entry, digest + self.encoder)
        if payload is None or not payload.is_searchable or payload.dim != self.dim:
            return False
        out[:] = pool_payload(payload, "model" if payload.tokens == 1 else self.pooling)
        if native.is_built and payload.tokens == 1 and not (payload.compression or payload.note_bytes):
            self._headers[payload.nbytes] = bytes(payload.data[: payload.body_offset])  # At most one size per codec.
        return True


@dataclass(frozen=True, slots=True)
class LabelSpace:
    """The images of a `FeatureSpace` as their label records describe them, with one row per label that has a time."""

    features: FeatureSpace
    stamp_of: Callable[[bytes], int]
    """Returns the stamp of the last write to a packed key."""

    @property
    def encoder(self) -> bytes:
        return label_encoder(self.features.encoder).digest

    @property
    def dim(self) -> int:
        return self.features.dim

    def extract(self, digests: list[bytes], entries: Sequence[bytes | memoryview]) -> Embeddings:
        """Return the rows of the serialized `entries`, except those whose features have been replaced or deleted."""
        found, vectors, sightings = [], [], []
        for digest, data in zip(digests, entries, strict=True):
            entry = _parse(data, digest + self.encoder)
            record = None if entry is None else unpack_record(entry, self.stamp_of(digest + self.features.encoder))
            if record is None or (vector := record.get_embedding(self.features.pooling, self.dim)) is None:
                continue
            rows = [(_hash_camera(label.camera), *label.span) for label in record.labels if label.time is not None]
            found += [digest] * len(rows)
            vectors += [vector] * len(rows)
            sightings += rows
        matrix = np.array(vectors, np.float32).reshape(-1, self.dim)
        return Embeddings(found, normalize(matrix), np.array(sightings, _SIGHTING))


def select_sightings(query: LabelQuery, sightings: NDArray[Any]) -> NDArray[np.bool_]:
    """Apply `query.matches` to the attributes of a `LabelSpace`'s rows."""
    mask: NDArray[np.bool_] = (sightings["last_s"] >= query.since) & (sightings["first_s"] <= query.until)
    if query.camera:
        mask &= sightings["camera"] == np.uint64(_hash_camera(query.camera))
    return mask


def _hash_camera(name: str) -> int:
    return xxhash.xxh3_64_intdigest(name.encode())


def _parse(data: bytes | memoryview, key: bytes) -> Payload | None:
    with suppress(CorruptPayload):
        return payloads.parse(data, key)
    return None
