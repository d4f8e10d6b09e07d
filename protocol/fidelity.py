"""Fidelity: the similarity of decoded features to the originals, per token and on standardized channels.

Large vision transformers have outlier channels that are a hundred times larger than the rest and have their own offset.
These dominate a plain cosine, which still reads 0.9996 after 8-bit quantization has wiped out all other channels. But a
model's next layer normalizes its input and uses small channels too. Each channel is therefore standardized by its mean
and deviation over the tokens, and the fidelity is that of the worst token.

A single token has no deviation. In that case, values above the mean magnitude are scaled down to one, and the others
are divided by the mean magnitude.

The result is the lowest cosine that an error of that size allows, √(1 - error² / norm²). The direction of a small error
hardly matters, and a directly computed cosine would be dominated by rounding.
"""

from __future__ import annotations

import math
from functools import reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

from . import native
from .errors import InvalidValue
from .input_tensor import InputTensor, scratch, token_chunks

INEXACT_MAX = 1.0 - 2.0**-24  # The largest float32 below 1. A fidelity of 1.0 means bit-exact.
# A constant channel has no deviation, so about a thousandth of its value is used instead.
CONSTANT_FRACTION = 2.0**-10
# Within this range, squares and their quotients fit in float32. Outside it, float64 is used.
_SMALL, _LARGE = 1e-15, 1e15
# A quantization residual is accurate to 127 × 2^-23 of the scale. If a token's relative squared error is within this
# range, that gives a fidelity accurate to 1e-7.
_RESIDUAL_ERROR_MIN, _RESIDUAL_ERROR_MAX = 1e-6, 1e-3
_RESIDUAL_MARGIN = 1 + 2.0**-14


class ChannelStats:
    """The per-channel means and deviations of a tensor, and each token's distance from the mean."""

    def __init__(self, tensor: InputTensor) -> None:
        """Compute the statistics of `tensor`. Raises `InvalidValue` with the position of any NaN or infinity."""
        self.centre: NDArray[np.float32]
        """The mean of each channel, shape (dim,)."""
        self.deviation: NDArray[np.floating[Any]]
        """The deviation of each channel, always positive, shape (dim,)."""
        self.weights: NDArray[np.floating[Any]]
        """The weight of a squared error in each channel, shape (dim,)."""
        self.squared_norms: NDArray[np.floating[Any]]
        """The weighted squared distance of each token from the mean, shape (tokens,)."""
        self._type: type[np.floating[Any]] = np.float32
        self._chunks = list(token_chunks(tensor.tokens, tensor.dim))
        if tensor.tokens == 1:
            self._measure_single_token(tensor)
        elif tensor.is_double or not self._measure_float32(tensor):
            self._measure_robustly(tensor)

    def _measure_single_token(self, tensor: InputTensor) -> None:
        """Derive the channel scales of a single token from the magnitudes of its values."""
        row = tensor.rows(0, 1)
        magnitude = np.abs(row[0])
        largest = float(np.maximum.reduce(magnitude))
        if not largest < math.inf:
            check_finite(row)
        self.centre = self._centre = np.zeros(tensor.dim, np.float32)
        mean_magnitude = float(np.add.reduce(magnitude)) / tensor.dim if largest < _LARGE else math.inf
        if tensor.is_double or not _SMALL < mean_magnitude < _LARGE:
            self._type = np.float64
            mean_magnitude = float(magnitude.mean(dtype=np.float64)) or 1.0
        self.deviation = np.maximum(magnitude, mean_magnitude, dtype=self._type)
        self.weights = 1 / (self.deviation * self.deviation)
        scaled = np.divide(magnitude, self.deviation, dtype=self._type)
        self.squared_norms = np.array([scaled @ scaled])

    def _measure_float32(self, tensor: InputTensor) -> bool:
        """Compute the statistics in float32, and return False if they would be inaccurate.

        They are accurate if every deviation is far above the rounding error and nothing overflows or underflows.
        """
        if native.is_built and tensor.dim > 1:  # numpy uses pairwise summation for a single channel.
            self.centre, self.deviation, self.weights = np.empty((3, tensor.dim), np.float32)
            self.squared_norms = np.empty(tensor.tokens)
            chunk_tokens, self._centre = self._chunks[0][1], self.centre
            return native.measure(
                tensor.values, tensor.type, tensor.tokens, tensor.dim, chunk_tokens,
                self.centre, self.deviation, self.weights, self.squared_norms,
            )  # fmt: skip
        with np.errstate(over="ignore", invalid="ignore"):
            # Unlike a matrix product, this sums in the same order on every CPU and in `native.measure`.
            sums = reduce(np.add, (np.add.reduce(tensor.rows(start, end), axis=0) for start, end in self._chunks))
            self.centre = self._centre = (sums / tensor.tokens).astype(np.float32, copy=False)
            squares = [self._squares(tensor.rows(*span), self._centre) for span in self._chunks[:1]]
            sums = np.add.reduce(squares[0], axis=0)
            for start, end in self._chunks[1:]:
                sums = sums + np.add.reduce(self._squares(tensor.rows(start, end), self._centre), axis=0)
            self.deviation = np.sqrt(sums / tensor.tokens)
            deviation_min = np.maximum(np.abs(self._centre) * np.float32(CONSTANT_FRACTION), np.float32(_SMALL))
            if not ((self.deviation > deviation_min).all() and float(np.maximum.reduce(self.deviation)) < _LARGE):
                return False  # also for a NaN or an infinity
        self._compute_norms(tensor, squares[0])
        return True

    def _measure_robustly(self, tensor: InputTensor) -> None:
        """Compute the statistics for constant channels, extreme values or float64 input, in float64 if needed."""
        low, high, mean = _extremes(tensor)
        spread = np.maximum(high - mean, mean - low)
        largest = float(np.maximum(np.abs(low), np.abs(high)).max())
        # For channels that vary less than this, rounding the mean to float32 would swamp the variation.
        spread_min = np.maximum(np.abs(mean) * CONSTANT_FRACTION, _SMALL)
        fits_float32 = not tensor.is_double and largest < _LARGE and not ((spread > 0) & (spread < spread_min)).any()
        self._type = np.float32 if fits_float32 else np.float64
        self.centre = mean.astype(np.float32)
        self._centre = mean.astype(self._type)
        sums = np.zeros(tensor.dim)
        for start, end in self._chunks:
            squares = self._squares(tensor.rows(start, end), self._centre)
            sums += np.add.reduce(squares, axis=0)
        deviation = np.sqrt(sums / tensor.tokens)
        constant = np.maximum(np.abs(mean) * CONSTANT_FRACTION, _SMALL if fits_float32 else np.finfo(np.float32).tiny)
        self.deviation = np.where((spread > 0) & (deviation > 0), deviation, constant).astype(self._type)
        self._compute_norms(tensor, squares)

    def _compute_norms(self, tensor: InputTensor, squares: NDArray[Any]) -> None:
        """Compute the channel weights and each token's squared norm. `squares` is reused if it covers all tokens."""
        self.weights = 1 / (self.deviation * self.deviation)
        if len(self._chunks) == 1:
            self.squared_norms = squares @ self.weights
            return
        self.squared_norms = np.empty(tensor.tokens)
        for start, end in self._chunks:
            self.squared_norms[start:end] = self._squares(tensor.rows(start, end), self._centre) @ self.weights

    def _squares(self, rows: NDArray[Any], others: NDArray[Any]) -> NDArray[Any]:
        """Return `(rows - others) ** 2` in a scratch buffer that is valid until the next call."""
        out = scratch.array(0, rows.shape) if self._type is np.float32 else None
        diff: NDArray[Any] = np.subtract(rows, others, out=out, dtype=self._type)
        diff *= diff
        return diff

    @property
    def fits_float32(self) -> bool:
        """Whether the statistics could be computed in float32."""
        return self._type is np.float32

    def standardize(self, rows: NDArray[Any]) -> NDArray[np.float32]:
        """Subtract each channel's mean from `rows` (tokens, dim) and divide by its deviation."""
        centered: NDArray[Any] = np.subtract(rows, self.centre, dtype=self._type)
        centered /= self.deviation
        return centered.astype(np.float32, copy=False)

    def fidelity(self, first: int, rows: NDArray[Any], decoded: NDArray[np.float32]) -> float:
        """Return the worst token's fidelity between `decoded` and the original `rows`, which start at token `first`.

        The result is 1.0 only if bit-exact, 0.0 if the error is as large as the token, and -1.0 for a non-finite value.
        """
        errors = (self._squares(decoded, rows) @ self.weights).astype(np.float64)
        if not float(np.maximum.reduce(errors)) < math.inf:
            return -1.0
        with np.errstate(divide="ignore", invalid="ignore"):  # A token equal to the mean has a norm of zero.
            relative_errors = np.where(errors == 0, 0.0, errors / self.squared_norms[first : first + len(errors)])
        worst = _cosine(float(relative_errors.max()))
        if worst > INEXACT_MAX:
            is_same = np.array_equal(decoded, rows) and np.array_equal(np.signbit(decoded), np.signbit(rows))
            return 1.0 if is_same else INEXACT_MAX
        return worst

    def fidelity_from_residuals(
        self, first: int, residuals: NDArray[np.float32], scales: NDArray[np.float32]
    ) -> float | None:
        """Compute the fidelity from quantization `residuals` (in units of `scales`) without decoding.

        Returns None if the result would be imprecise. Overwrites `residuals`.
        """
        if self._type is not np.float32:
            return None
        residuals *= residuals
        errors = residuals @ self.weights
        errors *= scales
        errors *= scales
        errors /= self.squared_norms[first : first + len(errors)]
        worst = float(np.maximum.reduce(errors)) * _RESIDUAL_MARGIN
        return math.sqrt(1 - worst) if _RESIDUAL_ERROR_MIN < worst < _RESIDUAL_ERROR_MAX else None


def fidelity_from_error(error: float) -> float:
    """Convert the relative squared error returned by `native.encode` to a fidelity."""
    if error == 0:
        return 1.0
    return min(_cosine(error), INEXACT_MAX) if error < math.inf else -1.0


def _cosine(error: float) -> float:
    """Return the lowest cosine similarity that a relative squared `error` allows."""
    return math.sqrt(max(0.0, 1 - error))


def check_finite(array: NDArray[Any], first: int = 0) -> None:
    """Raise `InvalidValue` for the first NaN or infinity in `array`, whose rows start at token `first`."""
    finite = np.isfinite(array)
    if not finite.all():
        token, column = np.unravel_index(int(np.argmin(finite)), array.shape)
        value = array[token, column]
        raise InvalidValue(f"{value} at token {first + token}, column {column}: features must be finite")


def check_range(tensor: InputTensor) -> None:
    """Raise `InvalidValue` for the first float64 value that overflows or underflows to zero in float32."""
    for start, end in token_chunks(tensor.tokens, tensor.dim):
        rows = tensor.rows(start, end)
        with np.errstate(over="ignore"):
            narrow = rows.astype(np.float32)
        lost = ~np.isfinite(narrow) | ((narrow == 0) & (rows != 0))
        if lost.any():
            check_finite(rows, start)
            token, column = np.unravel_index(int(np.argmax(lost)), rows.shape)
            raise InvalidValue(
                f"{rows[token, column]} at token {start + token}, column {column}: "
                "features are stored as float32, whose range is 1.4e-45 to 3.4e38"
            )


def _extremes(tensor: InputTensor) -> tuple[NDArray[np.float64], NDArray[np.float64], NDArray[np.float64]]:
    """Return the minimum, maximum and mean of each channel."""
    lows, highs, sums = [], [], []
    for start, end in token_chunks(tensor.tokens, tensor.dim):
        rows = tensor.rows(start, end)
        low, high = rows.min(axis=0), rows.max(axis=0)  # NaN and infinity survive min and max
        if not (np.isfinite(low).all() and np.isfinite(high).all()):
            check_finite(rows, start)
        lows.append(low)
        highs.append(high)
        sums.append(np.add.reduce(rows, axis=0, dtype=np.float64))
    low, high = np.min(lows, axis=0), np.max(highs, axis=0)
    total = np.sum(sums, axis=0)
    # Rounding could move the mean of equal values away from them.
    mean = np.clip(total / tensor.tokens, low, high)
    return low.astype(np.float64), high.astype(np.float64), mean.astype(np.float64)
