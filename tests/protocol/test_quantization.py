"""INT8 with a scale per token: exact tokens, bounded errors, refused values."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.quantization import CODE_MAX, dequantize, quantize
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst
from numpy.typing import NDArray

FLOAT32_MAX = float(np.finfo(np.float32).max)
FINITE = st.floats(width=32, allow_nan=False, allow_infinity=False)
SHAPES = npst.array_shapes(min_dims=2, max_dims=2, max_side=24)
ARRAYS = npst.arrays(np.float32, SHAPES, elements=FINITE)


def test_zero_tokens_and_constant_tokens_of_either_sign_are_exact() -> None:
    rng = np.random.default_rng(0)
    signs = rng.choice([-1.0, 1.0], (6, 33)).astype(np.float32)
    sizes = np.array([0.0, 1e-45, 1e-38, 0.1, 123.456, FLOAT32_MAX], np.float32)
    array = signs * sizes[:, None]
    quantized = quantize(array)
    assert np.array_equal(dequantize(quantized.codes, quantized.scales), array)


@given(ARRAYS)
def test_error_is_within_half_a_scale(array: NDArray[np.float32]) -> None:
    quantized = quantize(array)
    decoded = dequantize(quantized.codes, quantized.scales)
    assert np.isfinite(decoded).all()
    assert ((quantized.scales > 0) & np.isfinite(quantized.scales)).all()
    assert int(np.abs(quantized.codes.astype(int)).max()) <= CODE_MAX
    error = np.abs(decoded.astype(np.float64) - array)
    rounding = np.abs(array) * 2.0**-22  # From the float32 division and multiplication.
    assert (error <= quantized.scales[:, None].astype(np.float64) / 2 + rounding).all()


def test_the_largest_floats_decode_to_finite_ones() -> None:
    array = np.array([[FLOAT32_MAX, -FLOAT32_MAX, 1.0]], np.float32)
    decoded = dequantize(*_parts(array))
    assert decoded == pytest.approx(array, rel=1e-6, abs=FLOAT32_MAX / 254)


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_error_locates_non_finite_value(bad: float) -> None:
    array = np.ones((5, 7), np.float32)
    array[3, 2] = bad
    with pytest.raises(InvalidValue, match=rf"{bad} at token 3, column 2"):
        quantize(array)


def test_the_callers_array_is_not_changed() -> None:
    array = np.random.default_rng(2).standard_normal((3, 5), np.float32)
    before = array.copy()
    array.flags.writeable = False
    quantize(array)
    assert np.array_equal(array, before)


def _parts(array: NDArray[np.float32]) -> tuple[NDArray[np.int8], NDArray[np.float32]]:
    quantized = quantize(array)
    return quantized.codes, quantized.scales
