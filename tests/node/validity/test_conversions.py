"""Selection of conversions, and the fidelity of converted features."""

from __future__ import annotations

import math

import numpy as np
import pytest
from edgecache.node.validity.conversions import CONVERSIONS_MAX, ConversionTable, convert
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

from .helpers import DIGEST, NEW, NEWEST, OLD, OLDEST, make_conversion, old_features


def test_old_features_are_retained_if_convertible() -> None:
    conversions = ConversionTable([make_conversion(OLD)])
    assert conversions.can_convert(OLD, lambda identity: identity == NEW)
    assert not conversions.can_convert(OLD, lambda identity: identity == NEWEST)
    assert not conversions.can_convert(OLDEST, lambda identity: identity == NEW)
    assert not ConversionTable().can_convert(OLD, lambda identity: True)


def test_sources_are_sorted_by_fidelity_and_poor_ones_left_out() -> None:
    conversions = ConversionTable(
        [make_conversion(OLDEST, 0.9), make_conversion(OLD, 0.97), make_conversion(OLD, 0.99, NEWEST)]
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


def test_errors_of_conversion_and_quantization_add_up_as_angles(monkeypatch):
    old, encode = old_features(), payloads.encode
    monkeypatch.setattr(payloads, "encode", lambda *args, **options: encode(*args, **options).with_fidelity(0.99))
    converted = convert(old, make_conversion(OLD, 0.97))
    assert converted.fidelity == pytest.approx(math.cos(math.acos(0.97) + math.acos(0.99)), abs=1e-4)
