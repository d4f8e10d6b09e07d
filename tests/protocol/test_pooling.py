"""Tests for choosing and applying a pooling."""

import numpy as np
import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import encode
from edgecache.protocol.pooling import pool_array, pool_payload, resolve_pooling


def identity(name, version="1"):
    return EncoderIdentity(name, version, b"f" * 32)


@pytest.mark.parametrize(
    ("encoder", "tokens", "requested", "expected"),
    [
        (identity("dinov2-small"), 257, None, "model"),
        (identity("dinov2-small"), 257, "mean", "mean"),
        (identity("siglip-base"), 1, None, "model"),
        (identity("hf:facebook/dinov2-base"), 257, None, "mean"),
        (identity("hf:facebook/dinov2-base"), 257, "model", "model"),
        (identity("hf:microsoft/resnet-50?output=pooled"), 1, "model", "mean"),
        (EncoderIdentity.declared("dinov2-small", "1"), 257, None, "mean"),
    ],
)
def test_only_presets_default_to_the_pooled_output(encoder, tokens, requested, expected):
    assert resolve_pooling(encoder, tokens, requested) == expected


@pytest.mark.parametrize("encoder", [identity("edgecache/tiny"), identity("hf:facebook/dinov2-base", "1+pyramid-2-1")])
def test_unavailable_pooling_is_an_error(encoder):
    with pytest.raises(InvalidValue, match="do not include a pooled output"):
        resolve_pooling(encoder, 64, "model")
    with pytest.raises(InvalidValue, match="'max': expected mean or model"):
        resolve_pooling(encoder, 64, "max")


def test_payloads_and_arrays_pool_alike():
    features = np.random.default_rng(0).normal(size=(9, 16)).astype(np.float32)
    payload = encode(features, FeatureKey(bytes(32), identity("a")))
    for pooling, expected in (("mean", features.mean(axis=0)), ("model", features[0])):
        np.testing.assert_allclose(pool_array(features, pooling), expected, atol=1e-6)
        np.testing.assert_allclose(pool_payload(payload, pooling), expected, atol=0.05)
