"""Quantizes unit vectors to a few bits per coordinate, and bounds their cosine similarity to a query.

Embeddings of one model share a large component, which would dominate their codes. Each block therefore splits its
vectors along their mean direction, the `axis`:

    vector · query = (vector · axis)(query · axis) + vector's residual · query's residual

The first term is exact. The second is estimated from the code of the randomly rotated residual, as in RaBitQ. Its error
is nearly normal, with a known deviation for each row.

Codes are stored as bit planes, starting with the signs. A plane has the shape (groups, 96, 32): the same byte of 32
rows is contiguous, so that `protocol/_search.h` can process them together.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

import numpy as np

from ...protocol import native

if TYPE_CHECKING:
    from numpy.typing import NDArray

_GRID = (24, 32)
COORDINATES = _GRID[0] * _GRID[1]
GROUP_ROWS = 32
# A bound is this many standard deviations above its estimate, so it holds for 99% of the rows.
DEVIATIONS = 2.33
# By number of bits: a uniform quantizer's step for a standard normal value, and its noise-to-signal ratio.
_QUANTIZERS = {1: (1.596, 0.571), 2: (0.996, 0.135), 3: (0.586, 0.039)}
BITS_MAX = max(_QUANTIZERS)
_WEIGHT_MAX = 31  # The query is rounded to integers, and a table entry is the sum of four.
_ERROR_SHARE_MIN = 0.1  # Covers that rounding, and the uncertainty of the angle between the residuals.
_NIBBLE_BITS = (np.arange(16) >> np.arange(4)[:, None] & 1).astype(np.float32)  # (4, 16)


def code_bytes(bits: int) -> int:
    """Return the size of one row's code and its float32 factors."""
    return bits * COORDINATES // 8 + (12 if bits == 1 else 16)


class Query:
    """A unit vector to search for, rotated once for all blocks."""

    def __init__(self, vector: NDArray[np.float32]) -> None:
        self.vector = vector
        self.rotated = _rotate(vector[None])[0]


class SignCodes:
    """The codes of up to `rows` vectors around the unit vector `axis`."""

    def __init__(self, rows: int, axis: NDArray[np.float32], bits: int) -> None:
        self._axis = axis
        self._rotated_axis = _rotate(axis[None])[0]
        self._planes = np.zeros((bits, -(-rows // GROUP_ROWS), COORDINATES // 8, GROUP_ROWS), np.uint8)
        self._along, self._energy, self._sign_scale = np.zeros((3, rows), np.float32)
        self._set_precision(bits)

    def coarsen(self) -> int:
        """Keep only the signs, and return the number of bytes freed."""
        if (bits := len(self._planes)) > 1:
            self._planes = self._planes[:1].copy()
            self._set_precision(1)
        return len(self._scale) * (code_bytes(bits) - code_bytes(1))

    def _set_precision(self, bits: int) -> None:
        self._scale: NDArray[np.float32] = self._sign_scale if bits == 1 else np.zeros_like(self._sign_scale)
        self._middle = (2**bits - 1) / 2
        self._step, noise = _QUANTIZERS[bits]
        folding_noise = 2.0 if len(self._axis) > COORDINATES else 0.0
        self._margin = DEVIATIONS * ((noise + folding_noise) / COORDINATES) ** 0.5
        self._error_share_min = 1.0 if folding_noise else _ERROR_SHARE_MIN

    def write(self, rows: NDArray[np.intp], vectors: NDArray[np.float32]) -> None:
        """Quantize `vectors` (count, dim) into `rows`."""
        self._along[rows] = along = np.einsum("ij,j->i", vectors, self._axis)
        residuals = _rotate(vectors)
        residuals -= np.einsum("i,j->ij", along, self._rotated_axis)
        self._energy[rows] = energy = np.einsum("ij,ij->i", residuals, residuals)
        if len(self._planes) == 1:
            levels = (residuals > 0).view(np.uint8)
        else:
            steps = np.maximum(self._step * np.sqrt(energy / COORDINATES), 1e-30)
            levels = np.clip(residuals / steps[:, None] + (self._middle + 0.5), 0, 2 * self._middle).astype(np.uint8)
            overlap = np.einsum("ij,ij->i", residuals, levels.astype(np.float32) - self._middle)
            self._scale[rows] = energy / np.maximum(overlap, 1e-30)
        self._sign_scale[rows] = 2 * energy / np.maximum(np.einsum("ij->i", np.abs(residuals, out=residuals)), 1e-30)
        for bit, plane in enumerate(self._planes[::-1]):
            plane[rows // GROUP_ROWS, :, rows % GROUP_ROWS] = np.packbits(levels & 1 << bit, axis=1, bitorder="little")

    def bound(self, query: Query) -> NDArray[np.float32]:
        """Return a probable upper bound on the cosine similarity of every row to `query`."""
        along = float(query.vector @ self._axis)
        residual = query.rotated - along * self._rotated_axis
        products = self._estimate_products(residual)
        # Only the part of the query that is orthogonal to a row contributes to that row's error.
        energies = self._energy * float(residual @ residual)
        bounds: NDArray[np.float32] = np.sqrt(np.maximum(energies - products**2, self._error_share_min * energies))
        bounds *= self._margin
        bounds += products
        bounds += along * self._along
        return bounds

    def _estimate_products(self, residual: NDArray[np.float32]) -> NDArray[np.float32]:
        """Estimate the dot product of every row's residual with the query's."""
        unit = max(float(np.abs(residual).max()) / _WEIGHT_MAX, 1e-30)
        weights = np.rint(residual / unit).reshape(-1, 4)
        # A table entry adds up the magnitudes of the weights whose signs agree with its four bits.
        tables = (np.maximum(weights, 0) @ _NIBBLE_BITS + np.minimum(weights, 0) @ (_NIBBLE_BITS - 1)).astype(np.uint8)
        totals = np.zeros(self._planes.shape[1] * GROUP_ROWS, np.float32)
        for plane in self._planes:
            (native.scan_codes if native.is_built else _scan_codes)(plane, tables, totals)
        products = totals[: len(self._scale)]
        products -= self._middle * float(np.abs(weights).sum())
        products *= unit * self._scale
        return products


def _scan_codes(codes: NDArray[np.uint8], tables: NDArray[np.uint8], totals: NDArray[np.float32], /) -> None:
    """The numpy equivalent of `native.scan_codes`."""
    by_byte = (tables[1::2, :, None] + tables[::2, None, :]).reshape(-1, 256)
    sums = np.zeros(len(totals), np.uint16)
    for column, table in zip(codes.swapaxes(0, 1), by_byte, strict=True):
        sums += np.frombuffer(column.copy().tobytes().translate(table.tobytes()), np.uint8)
    totals += totals + sums


def _rotate(vectors: NDArray[np.float32]) -> NDArray[np.float32]:
    """Spread `vectors` (count, dim) evenly over `COORDINATES` values.

    Narrow vectors are repeated, which preserves dot products, and wide ones are folded, which approximates them. The
    rotation is a Kronecker product, and needs 56 multiplications per coordinate instead of 768.
    """
    channels, weights, left, right = _draw_rotation(vectors.shape[1])
    spread = vectors if vectors.shape[1] == COORDINATES else vectors.take(channels, axis=1)
    folds = (spread * weights).reshape(len(vectors), -1, *_GRID)
    grids = folds[:, 0] if folds.shape[1] == 1 else folds.sum(axis=1)
    rotated: NDArray[np.float32] = (left @ grids @ right).reshape(-1, COORDINATES)
    return rotated


@lru_cache(maxsize=4)
def _draw_rotation(dim: int) -> tuple[NDArray[np.intp], NDArray[np.float32], NDArray[np.float32], NDArray[np.float32]]:
    """Return the seeded random rotation that is applied to vectors of `dim` channels before they are quantized.

    It consists of each coordinate's source channel and signed weight, and two orthogonal matrices.
    """
    rng = np.random.default_rng(dim)
    channels = rng.permutation(-(-dim // COORDINATES) * COORDINATES) % dim
    weights = rng.choice((-1, 1), len(channels)) / np.sqrt(np.bincount(channels)[channels])
    left, right = (np.linalg.qr(rng.standard_normal((size, size)))[0].astype(np.float32) for size in _GRID)
    return channels, weights.astype(np.float32), left, right
