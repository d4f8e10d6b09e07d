"""Encoders, and version tables that know them."""

from hashlib import sha256

import numpy as np
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import UNNAMED, EncoderIdentity, FeatureKey

from tests.factories import new_versions

declared = EncoderIdentity.declared
OWN, SECOND = EncoderIdentity("edgecache/tiny", "1", bytes(32)), EncoderIdentity("second", "1", bytes(32))
KNOWN, NEW, NAMELESS = declared("known", "1"), declared("new", "1"), declared(UNNAMED, "1")


def features(encoder, shape=(1, 4)):
    return payloads.encode(np.ones(shape, np.float32), FeatureKey(bytes(32), encoder))


def knowing(*encoders, own=None, **options):
    versions = new_versions(own, **options)
    for encoder in encoders:
        versions.registry.register(encoder)
    return versions


def weights(generation, name="shelf", version="local"):
    return EncoderIdentity(name, version, sha256(b"%d" % generation).digest())
