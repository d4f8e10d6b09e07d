"""One-bit quantization of unit vectors, for estimating their cosine similarity to a query.

Embeddings of one model share a large component, which would dominate their signs. Each block therefore splits its
vectors along their mean direction, the `axis`:

    vector · query = (vector · axis)(query · axis) + vector's residual · query's residual

The first term is exact. The second is estimated from the signs of the randomly rotated residual, first by Hamming
distance (as in SimHash) and then, for the best rows, against the unquantized query (as in RaBitQ).
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray

_GRID = (24, 32)
CODE_BITS = _GRID[0] * _GRID[1]
# The code, and three float32 factors.
CODE_BYTES = CODE_BITS // 8 + 12
_COSINE_BY_DISTANCE = np.cos(np.linspace(0, np.pi, CODE_BITS + 1)).astype(np.float32)
_BITS_BY_BYTE = np.array([byte.bit_count() for byte in range(256)], np.uint8)


class Query:
    """A unit vector to search for, rotated once for all blocks."""

    def __init__(self, vector: NDArray[np.float32]) -> None:
        self.vector = vector
        self.rotated = _rotate(vector[None])[0]


class SignCodes:
    """The codes of up to `rows` vectors around the unit vector `axis`."""

    def __init__(self, rows: int, axis: NDArray[np.float32]) -> None:
        self._axis = axis
        self._rotated_axis = _rotate(axis[None])[0]
        self._words = np.zeros((CODE_BITS // 64, rows), np.uint64)
        self._along, self._length, self._scale = np.zeros((3, rows), np.float32)

    def write(self, rows: NDArray[np.intp], vectors: NDArray[np.float32]) -> None:
        """Quantize `vectors` (count, dim) into `rows`."""
        self._along[rows] = along = np.einsum("ij,j->i", vectors, self._axis)
        residuals = _rotate(vectors - along[:, None] * self._axis)
        energy = np.einsum("ij,ij->i", residuals, residuals)
        self._words[:, rows] = _pack_signs(residuals).T
        self._length[rows] = np.sqrt(energy)
        self._scale[rows] = energy / np.maximum(np.abs(residuals).sum(axis=1), 1e-30)

    def estimate(self, query: Query) -> NDArray[np.float32]:
        """Return a rough cosine similarity of every row to `query`."""
        along, residual = self._split_query(query)
        distances = np.zeros(len(self._along), np.uint16)
        signs = _pack_signs(residual[None])[0]
        for first in range(0, len(signs), 3):  # The counts of three words fit in a byte, and the arrays stay in cache.
            one, two, three = (_count_bits(self._words[at] ^ signs[at]) for at in range(first, first + 3))
            distances += one + two + three
        by_distance = _COSINE_BY_DISTANCE * np.linalg.norm(residual)
        cosines: NDArray[np.float32] = by_distance.take(distances, mode="wrap")
        cosines *= self._length
        cosines += along * self._along
        return cosines

    def refine(self, query: Query, rows: NDArray[np.intp]) -> NDArray[np.float32]:
        """Return a second, slower estimate for `rows`, which does not quantize `query`."""
        along, residual = self._split_query(query)
        bits = np.unpackbits(np.ascontiguousarray(self._words[:, rows].T).view(np.uint8), axis=1)
        products = 2 * np.einsum("ij,j->i", bits.astype(np.float32), residual) - residual.sum()
        cosines: NDArray[np.float32] = along * self._along[rows] + products * self._scale[rows]
        return cosines

    def _split_query(self, query: Query) -> tuple[float, NDArray[np.float32]]:
        """Return the query's component along the axis and its rotated residual (CODE_BITS,)."""
        along = float(query.vector @ self._axis)
        return along, query.rotated - along * self._rotated_axis


def _rotate(vectors: NDArray[np.float32]) -> NDArray[np.float32]:
    """Spread `vectors` (count, dim) evenly over `CODE_BITS` coordinates.

    Narrow vectors are repeated, which preserves dot products, and wide ones are folded, which approximates them. The
    rotation is a Kronecker product, and needs 56 multiplications per coordinate instead of 768.
    """
    channels, weights, left, right = _draw_rotation(vectors.shape[1])
    grids = (vectors.take(channels, axis=1) * weights).reshape(len(vectors), -1, *_GRID).sum(axis=1)
    rotated: NDArray[np.float32] = (left @ grids @ right).reshape(-1, CODE_BITS)
    return rotated


@lru_cache(maxsize=4)
def _draw_rotation(dim: int) -> tuple[NDArray[np.intp], NDArray[np.float32], NDArray[np.float32], NDArray[np.float32]]:
    """Return the seeded random rotation that is applied to vectors of `dim` channels before their signs are taken.

    It consists of each coordinate's source channel and signed weight, and two orthogonal matrices.
    """
    rng = np.random.default_rng(dim)
    channels = rng.permutation(-(-dim // CODE_BITS) * CODE_BITS) % dim
    weights = rng.choice((-1, 1), len(channels)) / np.sqrt(np.bincount(channels)[channels])
    left, right = (np.linalg.qr(rng.standard_normal((size, size)))[0].astype(np.float32) for size in _GRID)
    return channels, weights.astype(np.float32), left, right


def _pack_signs(residuals: NDArray[np.float32]) -> NDArray[np.uint64]:
    return np.packbits(residuals > 0, axis=1).view(np.uint64)


def _count_bits(words: NDArray[np.uint64]) -> NDArray[np.uint8]:
    counts: NDArray[np.uint8]
    if hasattr(np, "bitwise_count"):
        counts = np.bitwise_count(words)
    else:  # numpy 1. The multiplication adds a word's eight counts in its top byte.
        per_byte = _BITS_BY_BYTE[words.view(np.uint8)].view(np.uint64)
        counts = (per_byte * np.uint64(0x0101010101010101) >> np.uint64(56)).astype(np.uint8)
    return counts
