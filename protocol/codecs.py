"""Codecs for the payload body, which follows the header and contains the feature values.

    FLOAT32, FLOAT16, BFLOAT16   (tokens, dim)
    INT8                         float32 scales (tokens,), then int8 codes (tokens, dim)
    CHANNELS                     float32 centers (dim,) and deviations (dim,), then the standardized values as INT8

All values are little-endian. Large tensors are processed in chunks of tokens.
"""

from __future__ import annotations

import math
from enum import IntEnum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from . import native
from .fidelity import INEXACT_MAX, ChannelStats, check_finite, fidelity_from_error
from .input_tensor import FloatType, InputTensor, cast_floats, from_bfloat16, to_bfloat16, token_chunks
from .quantization import CODE_MAX, dequantize, quantize_with_residuals, unstandardize

FLOAT32_MAX = float(np.finfo(np.float32).max)


class Codec(IntEnum):
    """The numeric format of a payload body."""

    FLOAT32 = 0
    FLOAT16 = 1
    INT8 = 2
    BFLOAT16 = 3
    CHANNELS = 4
    """INT8 after standardizing each channel by its center and deviation."""

    @property
    def label(self) -> str:
        """The name shown to users: `float32`, `float16`, `bfloat16` or `int8`."""
        return "int8" if self is Codec.CHANNELS else self.name.lower()

    def body_bytes(self, tokens: int, dim: int) -> int:
        """Return the uncompressed body size for features of shape (tokens, dim)."""
        per_value, per_token, per_channel = _BODY_BYTES[self]
        return tokens * (dim * per_value + per_token) + dim * per_channel


_BODY_BYTES = {
    Codec.FLOAT32: (4, 0, 0),
    Codec.FLOAT16: (2, 0, 0),
    Codec.BFLOAT16: (2, 0, 0),
    Codec.INT8: (1, 4, 0),
    Codec.CHANNELS: (1, 4, 8),
}
LOSSLESS_CODECS = {
    FloatType.FLOAT32: Codec.FLOAT32,
    FloatType.FLOAT16: Codec.FLOAT16,
    FloatType.BFLOAT16: Codec.BFLOAT16,
}
"""The lossless codec for each float type."""

# Per codec: the unsigned integer dtype, a mask that clears the sign, and the bits of infinity. NaNs compare greater.
_INFINITY_BITS = {
    Codec.FLOAT32: ("<u4", 0x7FFF_FFFF, 0x7F80_0000),
    Codec.FLOAT16: ("<u2", 0x7FFF, 0x7C00),
    Codec.BFLOAT16: ("<u2", 0x7FFF, 0x7F80),
}
_FLOATS = {Codec.FLOAT32: "<f4", Codec.FLOAT16: "<f2", Codec.BFLOAT16: "<u2"}
FEW_TOKENS = 16  # Up to this size, plain Python beats numpy's call overhead.


class Body:
    """A typed view of an uncompressed payload body that encodes and decodes its values."""

    def __init__(self, codec: Codec, buffer: Any, tokens: int, dim: int) -> None:
        """Wrap `buffer`, which must have `codec.body_bytes(tokens, dim)` bytes. Only `write` modifies it."""
        self.codec = codec
        self.tokens = tokens
        self.dim = dim
        self._buffer = buffer
        offset = 0
        if codec is Codec.CHANNELS:
            self.centre = np.frombuffer(buffer, "<f4", dim)
            self.deviation = np.frombuffer(buffer, "<f4", dim, 4 * dim)
            offset = 8 * dim
        if codec in _FLOATS:
            self.values = np.frombuffer(buffer, _FLOATS[codec], tokens * dim).reshape(tokens, dim)
        else:
            self.scales = np.frombuffer(buffer, "<f4", tokens, offset)
            self.values = np.frombuffer(buffer, np.int8, tokens * dim, offset + 4 * tokens).reshape(tokens, dim)

    # -- reading ------------------------------------------------------------------------------------------------

    def rows(self, start: int, end: int, step: int = 1) -> NDArray[np.float32]:
        """Decode the tokens `[start:end:step]` to float32. The FLOAT32 codec returns a view."""
        values = self.values[start:end:step]
        if self.codec is Codec.FLOAT32:
            return values
        if native.is_built:
            decoded = np.empty(values.shape, np.float32)
            native.decode(self._buffer, 0, self.codec, self.tokens, self.dim, decoded, start, step)
            return decoded
        match self.codec:
            case Codec.FLOAT16:
                return values.astype(np.float32)
            case Codec.BFLOAT16:
                return from_bfloat16(values)
        decoded = dequantize(values, self.scales[start:end:step])
        return unstandardize(decoded, self.centre, self.deviation) if self.codec is Codec.CHANNELS else decoded

    def array(self) -> NDArray[np.float32]:
        """Decode all values to a float32 array of shape (tokens, dim)."""
        # numpy decodes most codecs without temporary arrays, so they need no chunking.
        if native.is_built or self.codec not in (Codec.BFLOAT16, Codec.CHANNELS):
            return self.rows(0, self.tokens)
        chunks = list(token_chunks(self.tokens, self.dim))
        if len(chunks) == 1:
            return self.rows(0, self.tokens)
        array = np.empty((self.tokens, self.dim), np.float32)
        for start, end in chunks:
            array[start:end] = self.rows(start, end)
        return array

    def find_error(self) -> str:
        """Return an error message if a scale is invalid or a value is not finite, otherwise an empty string."""
        if self.codec in _FLOATS:
            return "" if self._is_finite() else "a value is NaN or infinite"
        if self.tokens <= FEW_TOKENS:
            scales = self.scales.tolist()
            largest, is_valid = max(scales), all(0 < scale < math.inf for scale in scales)
        else:
            largest = float(self.scales.max())
            is_valid = self.scales.min() > 0 and largest < math.inf
        if not is_valid:
            return "a scale is zero, negative, NaN or infinite"
        upper_bound = largest * (CODE_MAX + 1)
        if self.codec is Codec.CHANNELS:
            if not (self.deviation.min() > 0 and self.deviation.max() < math.inf and np.isfinite(self.centre).all()):
                return "a channel's deviation is zero, negative, NaN or infinite, or its center is not finite"
            upper_bound = upper_bound * float(self.deviation.max()) + float(np.abs(self.centre).max())
        # Check every value only if the largest scale times the largest code could exceed float32.
        return "" if upper_bound < FLOAT32_MAX or self._is_finite() else "a code times its scale is infinite"

    def _is_finite(self) -> bool:
        if self.codec in _FLOATS:  # Testing for an all-ones exponent takes a third of the time of `isfinite`.
            unsigned, without_sign, infinity = _INFINITY_BITS[self.codec]
            bits = self.values.view(unsigned)
            chunks = token_chunks(self.tokens, self.dim)
            return all(int((bits[start:end] & without_sign).max()) < infinity for start, end in chunks)
        with np.errstate(over="ignore", invalid="ignore"):
            return all(np.isfinite(self.rows(*span)).all() for span in token_chunks(self.tokens, self.dim))

    # -- writing ------------------------------------------------------------------------------------------------

    def write(self, tensor: InputTensor, min_fidelity: float = -1.0, channels: ChannelStats | None = None) -> float:
        """Encode `tensor` into the buffer and return the fidelity of the result.

        Encoding stops early once the fidelity falls below `min_fidelity`. Raises `InvalidValue` for a non-finite value.
        """
        if LOSSLESS_CODECS[tensor.type] is self.codec and not tensor.is_double:
            self.values[:] = tensor.values
            if not self._is_finite():
                for start, end in token_chunks(self.tokens, self.dim):
                    check_finite(tensor.rows(start, end), start)
            return 1.0
        channels = ChannelStats(tensor) if channels is None else channels
        if self.codec is Codec.CHANNELS:
            self.centre[:], self.deviation[:] = channels.centre, channels.deviation
            if not (self.deviation.min() > 0 and np.isfinite(self.deviation).all()):
                return -1.0  # The float64 deviations do not fit in float32.
        if native.is_built and channels.fits_float32 and not tensor.is_double:
            return self._write_natively(tensor, min_fidelity, channels)
        fidelity = 1.0
        for start, end in token_chunks(self.tokens, self.dim):
            rows = tensor.rows(start, end)
            with np.errstate(over="ignore", invalid="ignore", divide="ignore"):
                fidelity = min(fidelity, self._write_rows(start, end, rows, channels))
                if tensor.type is not FloatType.FLOAT32:  # Callers that read the original dtype see a second rounding.
                    round_trip = InputTensor(cast_floats(self.rows(start, end), tensor.type), tensor.type).rows(
                        0, end - start
                    )
                    fidelity = min(fidelity, channels.fidelity(start, rows, round_trip))
            if fidelity < min_fidelity:
                break
        # Values that were rounded twice match only by chance, so do not report 1.0.
        return min(fidelity, INEXACT_MAX) if tensor.is_double and self.codec is not Codec.FLOAT32 else fidelity

    def _write_natively(self, tensor: InputTensor, min_fidelity: float, channels: ChannelStats) -> float:
        """Encode `tensor` with the C extension and return the fidelity of the result."""
        error_max = 1 - min_fidelity**2 if min_fidelity > 0 else math.inf
        lengths = channels.squared_norms.astype(np.float64, copy=False)
        return fidelity_from_error(
            native.encode(
                tensor.values, tensor.type, self.tokens, self.dim, self.codec,
                self._buffer, channels.weights, lengths, error_max,
            )
        )  # fmt: skip

    def _write_rows(self, start: int, end: int, rows: NDArray[Any], channels: ChannelStats) -> float:
        """Encode `rows` as the tokens `[start:end]` and return their fidelity."""
        fidelity = None
        if self.codec in _FLOATS:
            self.values[start:end] = to_bfloat16(rows) if self.codec is Codec.BFLOAT16 else rows
        else:
            values = channels.standardize(rows) if self.codec is Codec.CHANNELS else rows
            (codes, scales), residuals = quantize_with_residuals(values.astype(np.float32, copy=False))
            self.scales[start:end] = scales
            self.values[start:end] = codes
            if self.codec is Codec.INT8:
                fidelity = channels.fidelity_from_residuals(start, residuals, scales)
        return channels.fidelity(start, rows, self.rows(start, end)) if fidelity is None else fidelity
