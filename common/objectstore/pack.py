"""The pack format, which stores many payloads from one encoder in a single object that is read by byte range.

Writing and listing 10,000 small objects takes 10,000 requests, whereas a pack takes one. The layout is little-endian:

     0  magic "ECPK"   4  format version u32   8  zeros
    64  payloads, each at a multiple of 64
     …  index: 48 bytes per entry, sorted by digest: image digest 32, start u64, bytes u32, zeros 4
   -64  magic "ECPX"   4  format version u32   8  start of the index u64   16  entries u32   20  zeros 4
        24  checksum of the index u64: xxh3    32  digest of the encoder's identity 32

The index comes last so that a pack is written sequentially and is valid only when complete. It records only the
location of each payload, so readers must still verify the payload's key.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import sha256

import numpy as np
import xxhash

from ...protocol.errors import CorruptPayload
from ...protocol.keys import DIGEST_BYTES
from ...protocol.payload import PAYLOAD_BYTES_MAX

FORMAT_VERSION = 1
ENTRIES_MAX = 65_536
# Bounds the work that an interrupted writer loses. It fits 440 entries of 151 KB and downloads in 5 s at 100 Mbit/s.
PACK_BYTES_TARGET = 64 * 1024 * 1024
PACK_BYTES_MAX = PACK_BYTES_TARGET + PAYLOAD_BYTES_MAX + (1 << 20)
FOOTER_BYTES = 64
ENTRY_BYTES = 48

_HEADER = struct.Struct("<4sI56x")
_ENTRY = struct.Struct("<32sQI4x")
_ENTRY_FIELDS = np.dtype([("digest", "S32"), ("start", "<u8"), ("length", "<u4"), ("zeros", "<u4")])
_FOOTER = struct.Struct("<4sIQI4xQ32s")
_MAGIC, _FOOTER_MAGIC = b"ECPK", b"ECPX"
_ALIGNMENT = 64


class PackWriter:
    """Builds a pack in memory."""

    def __init__(self, encoder: bytes) -> None:
        """Start an empty pack. `encoder` is the digest of the encoder that produced all of its payloads."""
        self.encoder = encoder
        self._data = bytearray(_HEADER.pack(_MAGIC, FORMAT_VERSION))
        self._entries: dict[bytes, tuple[int, int]] = {}

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def is_full(self) -> bool:
        """Whether the pack has reached its target size or its entry limit."""
        return len(self._data) >= PACK_BYTES_TARGET or len(self._entries) >= ENTRIES_MAX

    def add(self, digest: bytes, payload: bytes | memoryview) -> None:
        """Append the payload for an image digest, unless the pack already has one."""
        if digest in self._entries:
            return
        self._entries[digest] = (len(self._data), len(payload))
        self._data += payload
        self._data += bytes(-len(self._data) % _ALIGNMENT)

    def finish(self) -> tuple[bytes, bytearray]:
        """Append the index and footer, and return the pack's digest (the SHA-256 of its index) and its content."""
        index = b"".join(_ENTRY.pack(digest, *self._entries[digest]) for digest in sorted(self._entries))
        start = len(self._data)
        checksum = xxhash.xxh3_64_intdigest(index)
        self._data += index
        self._data += _FOOTER.pack(_FOOTER_MAGIC, FORMAT_VERSION, start, len(self._entries), checksum, self.encoder)
        return sha256(index).digest(), self._data


@dataclass(frozen=True, slots=True)
class Footer:
    """The trailer of a pack, which locates and checksums the index."""

    index_offset: int
    entries: int
    checksum: int

    @property
    def index_bytes(self) -> int:
        return self.entries * ENTRY_BYTES

    @classmethod
    def parse(cls, tail: bytes | memoryview, size: int, encoder: bytes) -> Footer:
        """Parse `tail`, the last `FOOTER_BYTES` of a pack of `size` bytes.

        Raises `CorruptPayload` if the footer is invalid or belongs to another encoder.
        """
        if len(tail) != FOOTER_BYTES:
            raise CorruptPayload(f"pack of {size} bytes is truncated: the footer alone needs {FOOTER_BYTES}")
        magic, version, start, entries, checksum, actual_encoder = _FOOTER.unpack(tail)
        if magic != _FOOTER_MAGIC or version != FORMAT_VERSION:
            raise CorruptPayload(f"pack ends with {magic!r} version {version}, expected version {FORMAT_VERSION}")
        if actual_encoder != encoder:
            raise CorruptPayload(f"pack of encoder {actual_encoder.hex()[:8]}…, expected {encoder.hex()[:8]}…")
        if entries > ENTRIES_MAX or start + entries * ENTRY_BYTES + FOOTER_BYTES != size:
            raise CorruptPayload(f"pack of {size} bytes does not match its footer: {entries} entries at offset {start}")
        return cls(start, entries, checksum)


class PackIndex:
    """Maps image digests to byte ranges in a pack by binary search of the raw index, using 48 bytes per entry."""

    def __init__(self, footer: Footer, index: bytes | bytearray | memoryview) -> None:
        """Validate and wrap `index`.

        Raises `CorruptPayload` if it fails its checksum, is unsorted or is out of bounds.
        """
        view = memoryview(index).toreadonly()
        if len(view) != footer.index_bytes or xxhash.xxh3_64_intdigest(view) != footer.checksum:
            raise CorruptPayload("pack index does not match its checksum")
        self._view = view
        self.entries = np.frombuffer(view, _ENTRY_FIELDS)
        """The `digest`, `start` and `length` of each payload."""
        digests, starts, lengths = self.entries["digest"], self.entries["start"], self.entries["length"]
        is_invalid = (starts < _HEADER.size) | (starts > footer.index_offset) | (lengths > PAYLOAD_BYTES_MAX)
        is_invalid |= starts + lengths > footer.index_offset
        is_invalid[1:] |= digests[1:] <= digests[:-1]
        if is_invalid.any():
            first = is_invalid.argmax()
            raise CorruptPayload(f"pack index has an invalid entry of {lengths[first]} bytes at {starts[first]}")

    def __len__(self) -> int:
        return len(self._view) // ENTRY_BYTES

    def __iter__(self) -> Iterator[bytes]:
        """Iterate over the image digests in ascending order."""
        return (digest for digest, _, _ in _ENTRY.iter_unpack(self._view))

    def locations(self) -> Iterator[tuple[bytes, int, int]]:
        """Iterate over each image digest with the offset and length of its payload."""
        return _ENTRY.iter_unpack(self._view)

    @property
    def nbytes(self) -> int:
        """The size of the index in memory."""
        return len(self._view)

    def find(self, digest: bytes) -> tuple[int, int] | None:
        """Return the offset and length of the payload for an image digest, or None if it is not in the pack."""
        offset = bisect_left(range(len(self)), digest, key=self._digest_at) * ENTRY_BYTES
        if offset == len(self._view):
            return None
        found, start, length = _ENTRY.unpack_from(self._view, offset)
        return (start, length) if found == digest else None

    def _digest_at(self, entry: int) -> bytes:
        return bytes(self._view[entry * ENTRY_BYTES : entry * ENTRY_BYTES + DIGEST_BYTES])


assert _HEADER.size == _FOOTER.size == FOOTER_BYTES == _ALIGNMENT
assert _ENTRY.size == ENTRY_BYTES
