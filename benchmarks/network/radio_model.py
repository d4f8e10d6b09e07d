"""A stand-in model that sleeps, so that many nodes can share two cores. `radio_lab.py` sets its variables."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from edgecache import EncoderIdentity

STEP_S = 0.01  # A cancellation takes effect between two steps.


def compute_features(image: bytes, shape: Sequence[int], seconds: float) -> np.ndarray:
    """Return features that depend only on `image`, after `seconds`."""
    ends_at = time.monotonic() + seconds
    features = np.random.default_rng(list(hashlib.sha256(image).digest())).standard_normal(shape, np.float32)
    while (remaining_s := ends_at - time.monotonic()) > 0:
        time.sleep(min(remaining_s, STEP_S))
    return features


class Model:
    identity = EncoderIdentity.declared("sleeper", "1")

    def __init__(self) -> None:
        self.shape = tuple(map(int, os.environ["RADIO_SHAPE"].split("x")))

    def encode_batch(self, images: Sequence[bytes]) -> list[np.ndarray]:
        with Path("encodes").open("a") as log:
            log.write("." * len(images))
        return [compute_features(image, self.shape, float(os.environ["RADIO_SECONDS"])) for image in images]
