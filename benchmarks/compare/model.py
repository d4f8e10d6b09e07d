"""Stand-in models whose features follow from an image's digest, so every result can be checked."""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Sequence

import numpy as np
from edgecache import EncoderIdentity
from numpy.typing import NDArray

Shape = tuple[int, int]

NAME = "shelf"
TOKENS = 257, 384  # As from dinov2-small, at 100 KB per entry.
# A node encodes an image again if a peer is slower than the model, which on a busy machine would be a matter of luck.
ENCODE_S = 0.25

_VALUES = np.random.default_rng(0).random(4_000_000, np.float32) - 0.5


def digest_of(image: bytes) -> str:
    return hashlib.sha256(image).hexdigest()


def make_digests(count: int, kind: str = "image") -> list[str]:
    return [digest_of(f"{kind} {number}".encode()) for number in range(count)]


def spec_of(cls: type[Model]) -> str:
    return f"module:{__name__}:{cls.__name__}"


def features_of(digest: str, shape: Shape = TOKENS, version: str = "1") -> NDArray[np.float32]:
    """Return values between -0.5 and 0.5. Drawing new ones would cost more CPU time than caching them."""
    size = math.prod(shape)
    start = (int(digest, 16) + int(version)) % (len(_VALUES) - size)
    return _VALUES[start : start + size].reshape(shape)


class Model:
    identity = EncoderIdentity.declared(NAME, "1")
    shape = TOKENS
    encode_s = ENCODE_S

    def encode_batch(self, files: Sequence[bytes]) -> list[NDArray[np.float32]]:
        time.sleep(self.encode_s * len(files))
        return [features_of(digest_of(file), version=self.identity.version) for file in files]


class Fast(Model):
    encode_s = 0.03


class Retrained(Model):
    identity = EncoderIdentity.declared(NAME, "2")
