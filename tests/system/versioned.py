"""An encoder for `module:tests.system.versioned:Encoder` that reads its version from the environment."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from hashlib import sha256

import numpy as np
from edgecache.protocol.keys import EncoderIdentity
from numpy.typing import NDArray

SPEC = "module:tests.system.versioned:Encoder"
NAME = "test/versioned"
VARIABLE = "VERSIONED_ENCODER"
ENCODE_S = 0.01


def features(image: bytes, version: str) -> NDArray[np.float32]:
    """Return the features of `image`, which differ for every image and version."""
    bits = sha256(version.encode() + image).digest()
    return np.frombuffer(bits, np.uint8).astype(np.float32).reshape(2, 16) + 1


def identity(version: str) -> EncoderIdentity:
    return EncoderIdentity(NAME, version, sha256(version.encode()).digest())


class Encoder:
    """Derives features without decoding the image, after a short delay."""

    shape = (2, 16)

    def __init__(self) -> None:
        self._version = os.environ[VARIABLE]
        self.identity = identity(self._version)

    def encode_batch(self, images: Sequence[bytes]) -> list[NDArray[np.float32]]:
        time.sleep(ENCODE_S)
        return [features(image, self._version) for image in images]
