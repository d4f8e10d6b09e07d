"""Models that start in a moment and have the same width, so that only their names tell their features apart."""

from __future__ import annotations

import os
import time
from hashlib import sha256

import numpy as np
from edgecache.protocol.errors import UnsupportedImage
from edgecache.protocol.keys import EncoderIdentity
from edgecache.protocol.texts import is_text

PRODUCTS, FACES, PATCHES = (f"module:{__name__}:{name}" for name in ("Products", "Faces", "Patches"))
SECONDS_VARIABLE = "MODEL_SECONDS"


class _Model:
    shape = (1, 32)

    def __init__(self):
        name = type(self).__name__.lower()
        self.identity = EncoderIdentity(name, "1", sha256(name.encode()).digest())

    def encode_batch(self, files):
        time.sleep(float(os.environ.get(SECONDS_VARIABLE, "0")) * len(files))
        return [self.encode(file) for file in files]

    def encode(self, file):
        return np.frombuffer(sha256(self.identity.digest + file).digest(), np.uint8).astype(np.float32)[None]


class Products(_Model):
    """Embeds images and texts."""


class Patches(_Model):
    """Has entries of about the size of `dinov2-small`'s."""

    shape = (3000, 32)

    def encode(self, file):
        return super().encode(file).repeat(self.shape[0], axis=0)


class Faces(_Model):
    def encode(self, file):
        return UnsupportedImage("this model cannot embed text") if is_text(file) else super().encode(file)
