"""Selection of conversions, and the fidelity of converted features."""

from __future__ import annotations

import math

import numpy as np
import pytest
from edgecache.node.validity.conversions import CONVERSIONS_MAX, ConversionTable, convert
from edgecache.protocol import payload as payloads
from edgecache.protocol.conversion import Conversion
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

OLDEST, OLD, NEW, OTHER = (EncoderIdentity("camera", version, bytes([n]) * 32) for n, version in enumerate("0123"))
DIGEST = b"i" * 32


def make_conversion(source: EncoderIdentity, fidelity: float = 0.97, target: EncoderIdentity = NEW) -> Conversion:
    weight, bias = np.array([[0, 2], [3, 0]], np.float32), np.array([1, 1], np.float32)
    return Conversion(source, target, weight, bias, fidelity, max(fidelity, 0.99), 20)


def old_features(dim: int = 2) -> payloads.Payload:
    return payloads.encode(np.arange(1, 1 + 2 * dim, dtype=np.float32).reshape(2, dim), FeatureKey(DIGEST, OLD))


def test_old_features_are_retained_if_convertible() -> None:
    conversions = ConversionTable([make_conversion(OLD)])
    assert conversions.can_convert(OLD, lambda identity: identity == NEW)
    assert not conversions.can_convert(OLD, lambda identity: identity == OTHER)
    assert not conversions.can_convert(OLDEST, lambda identity: identity == NEW)
    assert not ConversionTable().can_convert(OLD, lambda identity: True)


def test_sources_are_sorted_by_fidelity_and_poor_ones_left_out() -> None:
    conversions = ConversionTable(
        [make_conversion(OLDEST, 0.9), make_conversion(OLD, 0.97), make_conversion(OLD, 0.99, OTHER)]
    )
    key = FeatureKey(DIGEST, NEW)
    assert [source.encoder for source, _ in conversions.sources(key, -1.0)] == [OLD, OLDEST]
    assert [source.encoder for source, _ in conversions.sources(key, 0.95)] == [OLD]
    assert conversions.sources(key, 0.98) == []
    assert conversions.sources(FeatureKey(DIGEST, OLD), -1.0) == []
    assert {source.digest for source, _ in conversions.sources(key, -1.0)} == {DIGEST}


def test_converted_features_state_their_combined_fidelity() -> None:
    converted = convert(old_features(), make_conversion(OLD, 0.97))
    assert converted is not None
    assert converted.key == FeatureKey(DIGEST, NEW)
    assert np.allclose(converted.array(), [[7, 3], [13, 7]], atol=0.1)
    assert 0.94 < converted.fidelity <= 0.97
    assert payloads.parse(converted.data).fidelity == converted.fidelity
    exact = convert(old_features(), make_conversion(OLD, 1.0))
    assert exact is not None
    assert math.isclose(exact.fidelity, payloads.encode(exact.array(), exact.key).fidelity, abs_tol=1e-3)


def test_converted_features_keep_write_stamp() -> None:
    converted = convert(old_features().with_stamp(7), make_conversion(OLD))
    assert converted is not None
    assert converted.stamp == 7


def test_converted_features_keep_the_note() -> None:
    old = payloads.encode(old_features().array(), FeatureKey(DIGEST, OLD), note={"size": "640x480"})
    converted = convert(old, make_conversion(OLD))
    assert converted is not None
    assert converted.note() == {"size": "640x480"}


def test_old_features_of_another_shape_are_not_converted() -> None:
    assert convert(old_features(dim=3), make_conversion(OLD)) is None


def test_duplicate_and_too_many_conversions_are_refused() -> None:
    with pytest.raises(InvalidValue, match="two conversions of camera@1 to camera@2"):
        ConversionTable([make_conversion(OLD), make_conversion(OLD, 0.9)])
    many = [make_conversion(EncoderIdentity("x", str(n), bytes(32))) for n in range(CONVERSIONS_MAX + 1)]
    with pytest.raises(InvalidValue, match="17 conversions: at most 16"):
        ConversionTable(many)
