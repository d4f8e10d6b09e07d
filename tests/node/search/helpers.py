"""Embeddings to search, and a node that stores one."""

from __future__ import annotations

import numpy as np
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, SearchableKey
from edgecache.protocol.labels import ImageLabel
from edgecache.protocol.links import label_encoder
from edgecache.protocol.pooling import normalize

VECTORS = normalize(np.random.default_rng(0).standard_normal((600, 256), np.float32))
ENCODER = EncoderIdentity.declared("mine", "1")


def key(number: int) -> SearchableKey:
    return SearchableKey(number.to_bytes(32, "big"), ENCODER)


FEATURES, DOOR = payloads.encode(VECTORS[:1], key(0), exact=True), ImageLabel("door")


async def start_with_features(cluster):
    node = await cluster.start(encoder=None)
    for encoder in ENCODER, label_encoder(ENCODER.digest):
        await node.encoders.announce(encoder)
    return node, (await node.writes.put(FEATURES)).payload
