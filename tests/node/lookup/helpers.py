"""The images, keys and entries that the tests of lookups request."""

import numpy as np
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.monitoring import compute_note

from tests.fakes import OWN, FakeTier, features_of

IMAGE = b"image"
KEY = FeatureKey(digest_of(IMAGE), OWN)
PAYLOAD = payloads.encode(features_of(IMAGE), KEY)
MODEL, FUNCTION = EncoderIdentity.declared("model", "1"), EncoderIdentity.declared("function:f", "1+calls")
A, B, C = (bytes([letter]) * 32 for letter in b"abc")


def key_of(image):
    return FeatureKey(digest_of(image), OWN)


def tier_with(payload):
    tier = FakeTier()
    tier.entries[payload.key.packed] = bytes(payload.data)
    return tier


def entry(digest, encoder, **options):
    return payloads.encode(np.ones((1, 4), np.float32), FeatureKey(digest, encoder), **options)


FEATURES = entry(A, MODEL)
SECRET = entry(B, FUNCTION, note={"secret": "random"})
RESULT = entry(C, FUNCTION, note=compute_note(1.0))
PACKED_KEY = FEATURES.key.packed
