"""Benchmark payloads: random tokens in the shapes of a ViT, under ordinary keys."""

from __future__ import annotations

import numpy as np
from edgecache.protocol import payload
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.payload import Codec, Payload

ENCODER = EncoderIdentity.declared("bench/vit", "1")
SHAPES = {"196 × 768": (196, 768), "1 × 768": (1, 768)}
# Like a real store's contents, 192 payloads of 151 KB do not fit in a core's L2 cache.
FEATURES = 192


def payloads(shape: tuple[int, int]) -> list[Payload]:
    """Return FEATURES deterministic INT8 payloads of `shape` (tokens, dim)."""
    rng = np.random.default_rng(0)
    return [
        payload.encode(
            rng.standard_normal(shape, np.float32), FeatureKey(digest_of(b"%d" % at), ENCODER), codec=Codec.INT8
        )
        for at in range(FEATURES)
    ]
