"""An encoder, `module:benchmarks.sleeping:Encoder`, that sleeps instead of using the CPU.

The real encoders of five nodes on one machine would compete for cores, so the results would depend on the core count.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from hashlib import sha256

import numpy as np
from edgecache.protocol.keys import EncoderIdentity
from numpy.typing import NDArray

SPEC = "module:benchmarks.sleeping:Encoder"
VARIABLE = "SLEEPING_ENCODER_S"


class Encoder:
    """151 KB of features as INT8, one image at a time."""

    identity = EncoderIdentity("bench/sleeping", "1", sha256(b"sleeping").digest())
    shape = (197, 768)

    def __init__(self) -> None:
        self._encode_s = float(os.environ[VARIABLE])
        self._array = np.random.default_rng(1).standard_normal(self.shape, dtype=np.float32)

    def encode_batch(self, images: Sequence[bytes]) -> list[NDArray[np.float32]]:
        """Return the same features for every image, scaled by a factor derived from it."""
        time.sleep(self._encode_s * len(images))
        return [self._array * np.float32(1 + sha256(image).digest()[0] / 256) for image in images]
