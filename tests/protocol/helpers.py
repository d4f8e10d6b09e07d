"""Sample keys and features for the tests of payloads."""

from __future__ import annotations

import struct

import numpy as np
import xxhash
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.payload import Codec
from hypothesis import strategies as st
from numpy.typing import NDArray

ENCODER = EncoderIdentity("edgecache/tiny", "1", digest_of(b"weights"))
KEY = FeatureKey(digest_of(b"a photograph"), ENCODER)
OTHER_KEY = FeatureKey(digest_of(b"another photograph"), ENCODER)
CODECS = st.sampled_from(Codec)


# Every forgery below has a valid checksum: the checksum catches accidents, and validation catches malicious peers.


def with_checksum(data: bytes | bytearray) -> bytes:
    return bytes(data[:8]) + struct.pack("<Q", xxhash.xxh3_64_intdigest(bytes(data[16:]))) + data[16:]


def random_features(tokens: int = 4, dim: int = 16) -> NDArray[np.float32]:
    return np.random.default_rng(7).standard_normal((tokens, dim), np.float32)


def repetitive_features(tokens: int = 16, dim: int = 64) -> NDArray[np.float32]:
    """Return features that lz4 compresses well."""
    return np.tile(np.array([1, 2, 3, 4], np.float32), (tokens, dim // 4))
