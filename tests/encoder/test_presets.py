"""Tests for the presets' identities and shapes, which need no weights."""

import numpy as np
import pytest
from edgecache.encoder.describe import describe_encoder
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import FeatureKey
from edgecache.protocol.payload import encode
from edgecache.protocol.pooling import PRESET_NAMES

from tests.factories import new_versions


def test_identities_are_stable():
    """A change here invalidates every fleet's cache. If it is intended, increment the preset's version too."""
    digests = {name: describe_encoder(name).identity.digest.hex()[:16] for name in PRESET_NAMES}
    assert digests == {
        "dinov2-small": "fb9166d57d052695",
        "siglip-base": "73c02d1f84972f19",
        "siglip2-base": "64895a530c4904bc",
    }


def test_pooled_variants_have_one_token_and_their_own_identities():
    pooled = [describe_encoder(f"{name}?output=pooled") for name in PRESET_NAMES]
    assert [(one.identity.name, one.identity.digest.hex()[:16], one.shape) for one in pooled] == [
        ("dinov2-small?output=pooled", "d47b6d4801ef93fb", (1, 384)),
        ("siglip-base?output=pooled", "ac5217dbe22eb343", (1, 768)),
        ("siglip2-base?output=pooled", "5d1f5129b7342566", (1, 768)),
    ]
    with pytest.raises(InvalidValue, match=r"the only suffix of a preset is \?output=pooled"):
        describe_encoder("siglip-base?output=projected")


def test_only_siglip_accepts_single_token_entries():
    for name, accepted in (("dinov2-small", [257]), ("siglip-base", [1, 197]), ("siglip2-base", [1, 197])):
        description, registry = describe_encoder(name), new_versions().registry
        registry.set_local(description.identity, description.shape)
        key = FeatureKey(bytes(32), description.identity)
        payloads = [encode(np.ones((tokens, description.shape[1]), np.float32), key) for tokens in (1, 2, 197, 257)]
        assert [payload.tokens for payload in payloads if registry.has_expected_shape(payload)] == accepted
