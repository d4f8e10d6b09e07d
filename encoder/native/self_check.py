"""Compares a kernel with the reference on a small input. Most CPUs and compilers cannot be tested before a release."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import cache
from hashlib import shake_128

import numpy as np

from .layers import WEIGHT_BITS, Floats, Kernel, Linear, Precision, Transform
from .reference import NumpyKernel

# Every kernel gets whole and partial tiles, panels and groups.
_TOKENS, _INPUTS, _OUTPUTS, _HEAD_DIM, _TAPS = 19, 140, 85, 20, 5
# The weights stay within the bounds that packing guarantees.
_LAYERS = (
    (Linear(_INPUTS, _OUTPUTS, Precision.INT8, Transform.norm(1e-6)), 32),
    (Linear(_INPUTS, _OUTPUTS, Precision.INT8, Transform(), is_full_range=True), 127),
    (Linear(_INPUTS, _OUTPUTS, Precision.INT16, Transform.activation("gelu"), is_residual=True), 4000),
    (Linear(_INPUTS, _OUTPUTS, Precision.FLOAT32, Transform()), 1),
)


def matches_reference(kernel: Kernel) -> bool:
    """Return whether `kernel` gives the reference's bits in every precision."""
    return list(_run_operations(kernel)) == _compute_expected()


@cache
def _compute_expected() -> list[bytes]:
    return list(_run_operations(NumpyKernel()))


def _run_operations(kernel: Kernel) -> Iterator[bytes]:
    for layer, weight_max in _LAYERS:
        packed, out = np.zeros(layer.packed_bytes, np.uint8), _make_noise(_TOKENS, _OUTPUTS)
        *vectors, weights = layer.view_arrays(packed)
        for vector in vectors:
            vector[:] = _make_noise(len(vector))
        weights[:] = weight_max * _make_noise(*weights.shape)
        kernel.linear(layer, packed, 4 * _make_noise(_TOKENS, _INPUTS), out)
        yield out.tobytes()
    for precision in (Precision.INT16, Precision.FLOAT32):
        out = _make_noise(_TOKENS, _HEAD_DIM)
        kernel.attend(precision, 1, 2 * _make_noise(_TOKENS, 3 * _HEAD_DIM), out)
        yield out.tobytes()
    yield from _resample_noise(kernel)


def _resample_noise(kernel: Kernel) -> Iterator[bytes]:
    pixels = (127 * _make_noise(_TOKENS, 4 * _INPUTS)).astype(np.int8).view(np.int32)
    weights = (_make_noise(_OUTPUTS, _TAPS) * (1 << (WEIGHT_BITS - 1))).astype(np.int32)
    for ordered in (pixels, np.asfortranarray(pixels)):
        out = np.zeros((_OUTPUTS, _TOKENS), np.int32)
        kernel.resample(ordered, np.arange(_OUTPUTS, dtype=np.int32), weights, out)
        yield out.tobytes()


def _make_noise(*shape: int) -> Floats:
    """Return fixed values from -1 to 1."""
    codes = np.frombuffer(shake_128(repr(shape).encode()).digest(2 * math.prod(shape)), "<i2")
    return codes.reshape(shape) / np.float32(32768)
