"""Compact key sets: 32-bit key hashes and their Elias-Fano encoding.

**Fixed-size key hashes.** An update costs 4 bytes per added or removed key, so a peer that has fetched the set once
can keep it current however large it grows. A Bloom filter does not support removal, and a cuckoo filter's hashes
depend on its size.

**Elias-Fano** (Elias, "Efficient storage and retrieval by content and address of static files", JACM 1974; Fano, 1971).
For n sorted numbers below 2^32, the low l = ⌊log2(2^32 / n)⌋ bits of each are concatenated. The high parts never
decrease, so their gaps are stored in unary: the i-th number sets bit (high part + i) of a bit array. This takes l + 2
to l + 3 bits per number: 18.3 at 50,000 keys, half a bit above the information-theoretic minimum.

**False positives.** An absent key collides with one of n key hashes with probability n / 2^32. That is 0.0012% at
50,000 keys, and 0.04% across 32 such sets. At 4 million keys, it is 0.09%.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Sequence

import numpy as np
import xxhash

from .errors import RemoteProtocolError

KEY_HASH_BITS = 32
KEY_HASH_BYTES = 4
_SPACE = 1 << KEY_HASH_BITS
_CHUNK = 8192  # Long lists are coded in pieces, because the intermediate arrays have a byte per bit.


def hash_key(key: bytes) -> int:
    """Return the 32-bit hash of a packed key."""
    return xxhash.xxh32_intdigest(key)


def mark_of(label_key: bytes) -> bytes:
    """Return what a key list has besides the packed key of a label record, if that record names a file."""
    return label_key + b"file"


def encode_list(key_hashes: Sequence[int]) -> bytes:
    """Serialize key hashes as consecutive little-endian u32 values."""
    return struct.pack(f"<{len(key_hashes)}I", *key_hashes)


def decode_list(data: bytes | memoryview) -> list[int]:
    """Parse the output of `encode_list`. Raises `RemoteProtocolError` if its size is not a multiple of 4."""
    if len(data) % KEY_HASH_BYTES:
        raise RemoteProtocolError(f"list of key hashes of {len(data)} bytes: a multiple of 4 expected")
    return list(struct.unpack(f"<{len(data) // KEY_HASH_BYTES}I", data))


def packed_bytes(count: int) -> int:
    """Return the size of the Elias-Fano encoding of `count` key hashes."""
    if not count:
        return 0
    low_bits, high_bits = _layout(count)
    return -(-count * low_bits // 8) + -(-high_bits // 8)


def pack(key_hashes: array[int]) -> bytes:
    """Return the Elias-Fano encoding of strictly increasing key hashes."""
    count = len(key_hashes)
    if not count:
        return b""
    low_bits, high_bits = _layout(count)
    low, high = bytearray(), np.zeros(-(-high_bits // 8), np.uint8)
    for start in range(0, count, _CHUNK):
        values = np.array(key_hashes[start : start + _CHUNK], "<u4")
        bits = np.unpackbits(values.view(np.uint8), bitorder="little").reshape(-1, KEY_HASH_BITS)
        low += np.packbits(bits[:, :low_bits], bitorder="little").tobytes()
        positions = (values >> np.uint32(low_bits)).astype(np.int64) + np.arange(start, start + len(values))
        first, last = positions[0] // 8, positions[-1] // 8
        ones = np.zeros(8 * (last - first + 1), np.uint8)
        ones[positions - 8 * first] = 1
        high[first : last + 1] |= np.packbits(ones, bitorder="little")
    return b"".join((low, high.data))


def unpack(count: int, data: bytes | memoryview) -> array[int]:
    """Decode `count` Elias-Fano encoded key hashes.

    Raises `RemoteProtocolError` if the size does not match `count` or the values are not strictly increasing.
    """
    if count < 0 or count > _SPACE or len(data) != packed_bytes(count):
        raise RemoteProtocolError(f"{count} key hashes in {len(data)} bytes")
    if not count:
        return array("I")
    low_bits, high_bits = _layout(count)
    low_bytes = -(-count * low_bits // 8)
    raw = np.frombuffer(data, np.uint8)
    key_hashes = array("I", [0]) * count
    values, found = np.frombuffer(key_hashes, np.uint32), 0
    for start in range(0, high_bits, _CHUNK):
        bits = np.unpackbits(raw[low_bytes + start // 8 :], count=min(_CHUNK, high_bits - start), bitorder="little")
        positions = start + np.flatnonzero(bits.view(np.bool_))
        first, found = found, found + len(positions)
        if found <= count:
            values[first:found] = (positions - np.arange(first, found)) << low_bits
    if found != count:
        raise RemoteProtocolError(f"{found} key hashes where {count} were announced")
    for start in range(0, count, _CHUNK):
        part = values[start : start + _CHUNK]
        bits = np.unpackbits(raw[start * low_bits // 8 :], count=len(part) * low_bits, bitorder="little")
        words = np.zeros((len(part), KEY_HASH_BITS), np.uint8)
        words[:, :low_bits] = bits.reshape(-1, low_bits)
        part |= np.packbits(words, bitorder="little").view("<u4")
    if not (values[1:] > values[:-1]).all():
        raise RemoteProtocolError("key hashes are not strictly increasing")
    return key_hashes


def _layout(count: int) -> tuple[int, int]:
    """Return the number of low bits per key hash and the total number of high bits for a set of `count`."""
    low_bits = min(KEY_HASH_BITS - 1, (_SPACE // count).bit_length() - 1)
    return low_bits, count + (_SPACE >> low_bits)
