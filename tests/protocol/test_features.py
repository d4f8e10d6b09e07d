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


def features(codec: Codec, values: np.ndarray = VALUES) -> Features:
    packed = payload.encode(values, KEY, codec=codec)
    return Features(packed, KEY, packed.fidelity, packed.codec.label, Source.MEMORY, "n1")


@pytest.fixture(params=["C", "numpy"], autouse=True)
def way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "numpy":
        monkeypatch.setattr(native, "is_built", False)


@pytest.mark.parametrize("codec", Codec)
def test_rows_match_array_slices(codec: Codec) -> None:
    for start, end in ((0, 9), (3, 4), (-2, 100), (5, 5), (7, 2), (20, 30)):
        seen, whole = features(codec), features(codec).array
        rows = seen.rows(start, end)
        assert np.array_equal(rows, whole[start:end])
        assert (rows.dtype, rows.flags.writeable) == (np.float32, False)
        assert np.array_equal(rows, seen.array[start:end])


@pytest.mark.parametrize("codec", Codec)
def test_stored_form_reconstructs_array(codec: Codec) -> None:
    found = features(codec)
    codes, scales, deviation, centre = found.kept
    assert codes.shape == found.shape
    assert not codes.flags.writeable
    if codec is Codec.BFLOAT16:
        made = (codes.astype(np.uint32) << 16).view(np.float32)
    else:
        made = codes.astype(np.float32) * (1 if scales is None else scales[:, None])
        made = made if deviation is None else made * deviation + centre
    assert np.allclose(made, found.array, atol=1e-6)


def test_compressed_features_are_decoded() -> None:
    found = features(Codec.INT8, np.tile(VALUES[:1], (500, 1)))
    assert found._values.compression
    assert np.array_equal(found.rows(3, 5), features(Codec.INT8).array[[0, 0]])
    assert len(found.kept.codes) == 500


@pytest.mark.parametrize("codec", Codec)
def test_features_support_numpy_and_pickle(codec: Codec) -> None:
    found = features(codec)
    assert np.asarray(found) is found.array
    assert np.stack([found, found]).shape == (2, 9, 64)
    assert np.array(found, np.float64).dtype == np.float64
    assert np.array(found).flags.writeable
    found.reused_from = "ab" * 32
    there = pickle.loads(pickle.dumps(found))  # noqa: S301 -- our own
    assert np.array_equal(there.array, found.array)
    for name in ("key", "fidelity", "codec", "source", "node", "dtype", "shape", "note", "reused_from"):
        assert getattr(there, name) == getattr(found, name)


def test_decoded_features_have_rows_but_no_stored_form() -> None:
    found = Features(VALUES, KEY, 1.0, "float32", Source.ENCODER, "")
    assert np.array_equal(found.rows(2, 4), VALUES[2:4])
    assert found.kept is None
