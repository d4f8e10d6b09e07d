"""The on-disk record format: a 96-byte header with the key and checksums, followed by the data.

Little-endian:  0 magic "ECR1"   4 data bytes u32   8 sequence u64   16 xxh3 of the data u64   24 packed key 64
               88 xxh3 of bytes 0 to 88

A slot without a valid header counts as empty, whether it was erased, torn or corrupted. Records are self-describing, so
there is no on-disk index that could disagree with them.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

import xxhash

from ....protocol.keys import PACKED_KEY_BYTES

HEADER_BYTES = 96
ERASED_HEADER = bytes(HEADER_BYTES)

_HEADER = struct.Struct("<4sIQQ64s")
_CHECKSUM = struct.Struct("<Q")
_MAGIC = b"ECR1"


class Header(NamedTuple):
    """A record header. If a key has two records, the one with the higher `sequence` is newer."""

    key: bytes
    sequence: int
    data_bytes: int
    checksum: int


def pack_header(key: bytes, sequence: int, data: memoryview) -> bytes:
    """Return the serialized record header for `data`."""
    fields = _HEADER.pack(_MAGIC, len(data), sequence, xxhash.xxh3_64_intdigest(data), key)
    return fields + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(fields))


def read_header(record: bytes | memoryview) -> Header | None:
    """Parse the header at the start of `record`, or return None if it is missing or corrupt."""
    if len(record) < HEADER_BYTES:
        return None
    magic, data_bytes, sequence, checksum, key = _HEADER.unpack_from(record)
    (expected,) = _CHECKSUM.unpack_from(record, _HEADER.size)
    if magic != _MAGIC or xxhash.xxh3_64_intdigest(record[: _HEADER.size]) != expected:
        return None
    return Header(key, sequence, data_bytes, checksum)


def read_data(record: bytes, key: bytes, sequence: int) -> memoryview | None:
    """Return the data in `record`, or None if its key, sequence number, size or checksum does not match."""
    header = read_header(record)
    if header is None or header.key != key or header.sequence != sequence:
        return None
    data = memoryview(record)[HEADER_BYTES:]
    if len(data) != header.data_bytes or xxhash.xxh3_64_intdigest(data) != header.checksum:
        return None
    return data


assert _HEADER.size + _CHECKSUM.size == HEADER_BYTES
assert PACKED_KEY_BYTES == 64
