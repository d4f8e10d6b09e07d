"""The reported fidelity holds for every token, in small and large channels alike."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.fidelity import INEXACT_MAX, ChannelStats
from edgecache.protocol.input_tensor import FloatType, InputTensor, to_bfloat16
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import DEFAULT_FIDELITY, Codec, encode
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from tests.seeds import examples

pytestmark = pytest.mark.usefixtures("either_way")

KEY = FeatureKey(bytes(32), EncoderIdentity.declared("mine", "1"))


def _min_cosine(original: NDArray[Any], decoded: NDArray[Any]) -> float:
    """A float64 reference implementation of fidelity."""
    original, decoded = original.astype(np.float64), decoded.astype(np.float64)
    if len(original) == 1:
        center, deviation = np.zeros(original.shape[1]), np.maximum(np.abs(original[0]), np.abs(original).mean())
    else:
        center, deviation = original.mean(axis=0), original.std(axis=0)
        deviation = np.where(np.ptp(original, axis=0) > 0, deviation, np.abs(center) / 1024)
    a, b = (original - center) / deviation, (decoded - center) / deviation
    return float(((a * b).sum(1) / np.linalg.norm(a, axis=1) / np.linalg.norm(b, axis=1)).min())


def _features(seed: int, tokens: int, dim: int, spread: float, offset: float, massive: int) -> NDArray[np.float32]:
    """Imitate a large vision transformer: channels with varied scales and offsets, and a few massive activations."""
    rng = np.random.default_rng(seed)
    array = rng.standard_normal((tokens, dim)) * np.exp(spread * rng.standard_normal(dim))
    array += offset * rng.standard_normal(dim)
    array[rng.integers(0, tokens, massive), rng.integers(0, dim, massive)] *= 3000
    return array.astype(np.float32)


FEATURES = st.builds(
    _features, st.integers(0, 2**32), st.integers(1, 60), st.integers(16, 300), st.floats(0, 3), st.floats(0, 100),
    st.integers(0, 3),
)  # fmt: skip


@settings(max_examples=examples(200))
@given(FEATURES, st.sampled_from([0.9, DEFAULT_FIDELITY, 0.999, 0.99999]), st.sampled_from(list(FloatType)))
def test_every_token_meets_requested_fidelity(array: NDArray[np.float32], min_fidelity: float, kind: FloatType) -> None:
    original = _as(kind, array)
    payload = encode(original, KEY, min_fidelity=min_fidelity)
    measured = _min_cosine(original.rows(0, len(array)), payload.array())
    assert min_fidelity <= payload.fidelity <= measured + 1e-6
    assert measured < payload.fidelity + 0.04  # The reported fidelity is not too pessimistic either.


def _as(kind: FloatType, array: NDArray[np.float32]) -> InputTensor:
    if kind is FloatType.BFLOAT16:
        return InputTensor.from_array(to_bfloat16(array), kind)
    return InputTensor.from_array(np.clip(array, -6e4, 6e4).astype(np.float16) if kind is FloatType.FLOAT16 else array)


@pytest.mark.parametrize("channels", [1, 4])
def test_outlier_channel_does_not_mask_errors(channels: int) -> None:
    array = np.random.default_rng(1).standard_normal((257, 1024), np.float32)
    array[:, :channels] *= 300
    payload = encode(array, KEY)
    others, decoded = array[:, channels:], payload.array()[:, channels:]
    assert (payload.codec, payload.codec.label) == (Codec.CHANNELS, "int8")
    assert ((others * decoded).sum(1) / np.linalg.norm(others, axis=1) / np.linalg.norm(decoded, axis=1)).min() > 0.999
    assert payload.nbytes < 1.04 * array.size


def test_outlier_in_pooled_vector_preserves_other_values() -> None:
    array = np.random.default_rng(2).standard_normal((1, 768), np.float32)
    assert encode(array, KEY).codec is Codec.INT8
    array[0, 7] = 3000
    payload = encode(array, KEY)
    assert payload.codec is Codec.FLOAT16
    assert np.allclose(np.delete(payload.array(), 7), np.delete(array, 7), rtol=1e-3)


def test_similar_features_keep_their_differences() -> None:
    rng = np.random.default_rng(3)
    array = rng.standard_normal((1, 512), np.float32) + 0.001 * rng.standard_normal((100, 512), np.float32)
    decoded = encode(array, KEY).array()
    assert np.corrcoef((array - array.mean(0)).ravel(), (decoded - array.mean(0)).ravel())[0, 1] > 0.999


@pytest.mark.parametrize("kind", FloatType)
def test_a_fidelity_holds_after_rounding_to_the_models_type(kind: FloatType) -> None:
    original = _as(kind, _features(9, 200, 256, 1, 1, 1))
    payload, values = encode(original, KEY), original.rows(0, 200)
    for decoded in (payload.array(), payload.to_input_tensor().rows(0, 200)):
        assert payload.fidelity <= _min_cosine(values, decoded) + 1e-8


@pytest.mark.parametrize("variation", [1e-6, 1e-4])
def test_variation_near_rounding_error_is_measured(variation: float) -> None:
    rng = np.random.default_rng(8)
    array = (100 * rng.standard_normal(64) + variation * 100 * rng.standard_normal((2000, 64))).astype(np.float32)
    payload = encode(array, KEY)
    assert DEFAULT_FIDELITY <= payload.fidelity <= _min_cosine(array, payload.array()) + 1e-7


def test_losing_sign_of_zero_is_inexact() -> None:
    array = np.full((2, 8), -0.0, np.float32)
    assert encode(array, KEY, min_fidelity=0.999).fidelity == INEXACT_MAX
    payload = encode(array, KEY, min_fidelity=1.0)
    assert np.signbit(payload.array()).all()


def test_fidelity_one_means_bit_exact() -> None:
    array = np.ones((2, 1000), np.float32)
    array[0, 0] = np.nextafter(np.float32(1), np.float32(2))
    channels = ChannelStats(InputTensor.from_array(array))
    assert channels.fidelity(0, array, array.copy()) == 1.0
    assert channels.fidelity(0, array, np.ones_like(array)) < 1.0
    near = np.random.default_rng(4).standard_normal((4, 64), np.float32)
    nearer = near.copy()
    nearer[1, 1] = np.nextafter(near[1, 1], np.float32(9))
    assert ChannelStats(InputTensor.from_array(near)).fidelity(0, near, nearer) == INEXACT_MAX


def test_identical_tokens_are_stored_losslessly() -> None:
    array = np.repeat(np.random.default_rng(5).standard_normal((1, 300), np.float32), 40, axis=0)
    payload = encode(array, KEY)
    assert payload.fidelity == 1.0
    assert np.array_equal(payload.array(), array)


@pytest.mark.parametrize("size", [1e-44, 1e-38, 1e-20, 1e-10, 1e10, 1e20, 3e38])
@pytest.mark.parametrize("tokens", [1, 2, 30])
def test_features_of_any_magnitude_are_measured(size: float, tokens: int) -> None:
    array = np.random.default_rng(6).uniform(-1, 1, (tokens, 64)) * size
    payload = encode(array.astype(np.float32), KEY)
    assert payload.fidelity >= DEFAULT_FIDELITY


def test_float64_is_measured_as_float64() -> None:
    rng = np.random.default_rng(7)
    assert encode(rng.standard_normal((9, 64)), KEY, min_fidelity=1.0).fidelity == INEXACT_MAX
    assert encode(np.ones((9, 64)), KEY, exact=True).fidelity == 1.0
    with pytest.raises(InvalidValue, match="only float32, float16 and bfloat16 are stored exactly"):
        encode(rng.standard_normal((9, 64)), KEY, exact=True)
    with pytest.raises(InvalidValue, match="the offset that their tokens share is too large"):
        encode(1e9 + rng.standard_normal((9, 64)), KEY)
    for unrepresentable in (1e-50, 1e39):
        with pytest.raises(InvalidValue, match=r"at token 2, column 3: features are stored as float32"):
            encode(np.where(np.arange(64 * 9).reshape(9, 64) == 2 * 64 + 3, unrepresentable, 1.0), KEY)
