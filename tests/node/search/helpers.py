"""Embeddings to search, and a node that stores one."""

from __future__ import annotations

import numpy as np
from edgecache.node.lookup.results import LookupScope
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, SearchableKey, digest_of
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


async def store_images(node, count):
    for encoder in ENCODER, label_encoder(ENCODER.digest):
        await node.encoders.announce(encoder)
    keys = [SearchableKey(digest_of(b"%d" % number), ENCODER) for number in range(count)]
    entries = [payloads.encode(np.ones((1, 4), np.float32), key) for key in keys]
    return [(await node.writes.put(entry, is_fill=True)).payload for entry in entries]


async def label(node, images, *names):
    for name in names:
        assert all(await node.labels.add_many([(image, ImageLabel(name)) for image in images]))


async def list_names(node, images):
    found = await node.labels.get_many([image.key.digest for image in images], ENCODER, LookupScope.CLUSTER, 5)
    return {tuple(sorted(each.name for each in found[image.key.digest])) for image in images}
