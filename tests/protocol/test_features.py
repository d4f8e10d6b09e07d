"""Partial decoding, array conversion and pickling of `Features`."""

from __future__ import annotations

import pickle

import numpy as np
import pytest
from edgecache.protocol import native, payload
from edgecache.protocol.codecs import Codec
from edgecache.protocol.features import Features, Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

KEY = FeatureKey(bytes(32), EncoderIdentity.declared("mine", "1"))
VALUES = np.random.default_rng(1).standard_normal((9, 64)).astype(np.float32)


def make_features(codec: Codec, values: np.ndarray = VALUES) -> Features:
    packed = payload.encode(values, KEY, codec=codec)
    return Features(packed, KEY, packed.fidelity, packed.codec.label, Source.MEMORY, "n1")


@pytest.fixture(params=["C", "numpy"], autouse=True)
def implementation(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "numpy":
        monkeypatch.setattr(native, "is_built", False)


@pytest.mark.parametrize("codec", Codec)
def test_rows_match_array_slices(codec: Codec) -> None:
    for start, end in ((0, 9), (3, 4), (-2, 100), (5, 5), (7, 2), (20, 30)):
        features, full = make_features(codec), make_features(codec).array
        rows = features.rows(start, end)
        assert np.array_equal(rows, full[start:end])
        assert (rows.dtype, rows.flags.writeable) == (np.float32, False)
        assert np.array_equal(rows, features.array[start:end])


@pytest.mark.parametrize("codec", Codec)
def test_stored_form_reconstructs_array(codec: Codec) -> None:
    features = make_features(codec)
    codes, scales, deviation, center = features.kept
    assert codes.shape == features.shape
    assert not codes.flags.writeable
    if codec is Codec.BFLOAT16:
        decoded = (codes.astype(np.uint32) << 16).view(np.float32)
    else:
        decoded = codes.astype(np.float32) * (1 if scales is None else scales[:, None])
        decoded = decoded if deviation is None else decoded * deviation + center
    assert np.allclose(decoded, features.array, atol=1e-6)


def test_compressed_features_are_decoded() -> None:
    features = make_features(Codec.INT8, np.tile(VALUES[:1], (500, 1)))
    assert features._values.compression
    assert np.array_equal(features.rows(3, 5), make_features(Codec.INT8).array[[0, 0]])
    assert len(features.kept.codes) == 500


@pytest.mark.parametrize("codec", Codec)
def test_features_support_numpy_and_pickle(codec: Codec) -> None:
    features = make_features(codec)
    assert np.asarray(features) is features.array
    assert np.stack([features, features]).shape == (2, 9, 64)
    assert np.array(features, np.float64).dtype == np.float64
    assert np.array(features).flags.writeable
    features.reused_from = "ab" * 32
    unpickled = pickle.loads(pickle.dumps(features))  # noqa: S301 -- our own
    assert np.array_equal(unpickled.array, features.array)
    for name in ("key", "fidelity", "codec", "source", "node", "dtype", "shape", "note", "reused_from"):
        assert getattr(unpickled, name) == getattr(features, name)


def test_decoded_features_have_rows_but_no_stored_form() -> None:
    features = Features(VALUES, KEY, 1.0, "float32", Source.ENCODER, "")
    assert np.array_equal(features.rows(2, 4), VALUES[2:4])
    assert features.kept is None
