"""Compact key sets: 32-bit fingerprints and their Elias-Fano encoding.

**Fixed-size fingerprints.** An update costs 4 bytes per added or removed key, so a peer that has fetched the set once
can keep it current however large it grows. A Bloom filter does not support removal, and a cuckoo filter's fingerprints
depend on its size.

**Elias-Fano** (Elias, "Efficient storage and retrieval by content and address of static files", JACM 1974; Fano, 1971).
For n sorted numbers below 2^32, the low l = ⌊log2(2^32 / n)⌋ bits of each are concatenated. The high parts never
decrease, so their gaps are stored in unary: the i-th number sets bit (high part + i) of a bit array. This takes l + 2
to l + 3 bits per number: 18.3 at 50,000 keys, half a bit above the information-theoretic minimum.

**False positives.** An absent key collides with one of n fingerprints with probability n / 2^32. That is 0.0012% at
50,000 keys, and 0.04% across 32 such sets.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Sequence

import numpy as np
import xxhash

from .errors import RemoteProtocolError

FINGERPRINT_BITS = 32
FINGERPRINT_BYTES = 4
_SPACE = 1 << FINGERPRINT_BITS


def fingerprint(key: bytes) -> int:
    """Return the 32-bit fingerprint of a packed key."""
    return xxhash.xxh32_intdigest(key)


def encode_list(fingerprints: Sequence[int]) -> bytes:
    """Serialize fingerprints as consecutive little-endian u32 values."""
    return struct.pack(f"<{len(fingerprints)}I", *fingerprints)


def decode_list(data: bytes | memoryview) -> list[int]:
    """Parse the output of `encode_list`. Raises `RemoteProtocolError` if its size is not a multiple of 4."""
    if len(data) % FINGERPRINT_BYTES:
        raise RemoteProtocolError(f"list of fingerprints of {len(data)} bytes: a multiple of 4 expected")
    return list(struct.unpack(f"<{len(data) // FINGERPRINT_BYTES}I", data))


def packed_bytes(count: int) -> int:
    """Return the size of the Elias-Fano encoding of `count` fingerprints."""
    if not count:
        return 0
    low_bits, high_bits = _layout(count)
    return -(-count * low_bits // 8) + -(-high_bits // 8)


def pack(fingerprints: array[int]) -> bytes:
    """Return the Elias-Fano encoding of strictly increasing fingerprints."""
    count = len(fingerprints)
    if not count:
        return b""
    low_bits, high_bits = _layout(count)
    values = np.frombuffer(fingerprints, np.uint32)
    low = np.empty((count, low_bits), np.uint8)
    for bit in range(low_bits):
        low[:, bit] = (values >> np.uint32(bit)) & np.uint32(1)
    high = np.zeros(high_bits, np.uint8)
    high[(values >> np.uint32(low_bits)).astype(np.int64) + np.arange(count)] = 1
    return np.packbits(low.reshape(-1), bitorder="little").tobytes() + np.packbits(high, bitorder="little").tobytes()


def unpack(count: int, data: bytes | memoryview) -> array[int]:
    """Decode `count` Elias-Fano encoded fingerprints, allocating about 16 times the size of `data`.

    Raises `RemoteProtocolError` if the size does not match `count` or the values are not strictly increasing.
    """
    if count < 0 or count > _SPACE or len(data) != packed_bytes(count):
        raise RemoteProtocolError(f"{count} fingerprints in {len(data)} bytes")
    if not count:
        return array("I")
    low_bits, high_bits = _layout(count)
    low_bytes = -(-count * low_bits // 8)
    raw = np.frombuffer(data, np.uint8)
    bits = np.unpackbits(raw[:low_bytes], count=count * low_bits, bitorder="little").reshape(count, low_bits)
    low = np.zeros(count, np.uint32)
    for bit in range(low_bits):
        low |= bits[:, bit].astype(np.uint32) << np.uint32(bit)
    positions = np.flatnonzero(np.unpackbits(raw[low_bytes:], count=high_bits, bitorder="little"))
    if len(positions) != count:
        raise RemoteProtocolError(f"{len(positions)} fingerprints where {count} were announced")
    values = ((positions - np.arange(count)).astype(np.uint32) << np.uint32(low_bits)) | low
    if count > 1 and not bool((values[1:] > values[:-1]).all()):
        raise RemoteProtocolError("fingerprints are not strictly increasing")
    fingerprints = array("I")
    fingerprints.frombytes(values.tobytes())
    return fingerprints


def _layout(count: int) -> tuple[int, int]:
    """Return the number of low bits per fingerprint and the total number of high bits for a set of `count`."""
    low_bits = min(FINGERPRINT_BITS - 1, (_SPACE // count).bit_length() - 1)
    return low_bits, count + (_SPACE >> low_bits)
