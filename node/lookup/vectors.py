"""A table of unit vectors by image digest that shortlists a query's nearest neighbors.

The table consists of numpy blocks, with no Python object per row. Operations on the whole table are generators that
yield after each block, so that the caller can let other work run. The table must not change in between.
"""

from __future__ import annotations

from heapq import nlargest
from itertools import islice
from typing import TYPE_CHECKING

import numpy as np

from ...protocol.keys import DIGEST_BYTES
from .sign_codes import CODE_BYTES, Query, SignCodes

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Mapping, Sequence

    from numpy.typing import NDArray

# Blocks double in size, so that a small table stays small. The largest takes less than 1 ms to scan.
BLOCK_ROWS_MIN, BLOCK_ROWS_MAX = 256, 16_384
EXACT_BLOCK_BYTES_MAX = 2 * 1024 * 1024
# The first estimate selects this many times as many rows as the second.
REFINE_FACTOR = 16
# A search for `k` rows starts with SHORTLIST_MIN + WIDEN_FACTOR * k candidates.
SHORTLIST_MIN, SHORTLIST_MAX, WIDEN_FACTOR = 192, 4096, 4
# A row's digest, tag and occupancy flag.
_ROW_BYTES = DIGEST_BYTES + 4 + 1
_REFINE_ROWS = 80  # Their unpacked codes stay below the size at which malloc maps fresh pages.
_TAGS = 1 << 20


class _ExactVectors:
    """Unquantized vectors with the interface of `SignCodes`."""

    def __init__(self, rows: int, dim: int) -> None:
        self._vectors = np.zeros((rows, dim), np.float32)

    def write(self, rows: NDArray[np.intp], vectors: NDArray[np.float32]) -> None:
        self._vectors[rows] = vectors

    def estimate(self, query: Query) -> NDArray[np.float32]:
        return dot_rows(self._vectors, query.vector)

    def refine(self, query: Query, rows: NDArray[np.intp]) -> NDArray[np.float32]:
        return dot_rows(self._vectors[rows], query.vector)


class _Block:
    def __init__(self, rows: int, vectors: _ExactVectors | SignCodes) -> None:
        self.vectors = vectors
        self.digests = np.zeros(rows, f"V{DIGEST_BYTES}")
        self.tags = np.zeros(rows, np.uint32)  # Short hashes of the digests, which `discard` scans.
        self.is_free = np.ones(rows, np.bool_)
        self.free_rows = rows


class VectorTable:
    """Stores vectors of dimension `dim` as float32 until they fill `exact_bytes_max`, and then as sign codes."""

    def __init__(self, dim: int, exact_bytes_max: int) -> None:
        self.dim = dim
        self.nbytes = 0
        self._exact_bytes_max = exact_bytes_max
        self._blocks: list[_Block] = []
        self._count = 0

    def __len__(self) -> int:
        return self._count

    @property
    def is_exact(self) -> bool:
        """Whether `shortlist` returns the true nearest neighbors."""
        return all(isinstance(block.vectors, _ExactVectors) for block in self._blocks)

    def add(self, digests: Sequence[bytes], vectors: NDArray[np.float32], bytes_max: int) -> int:
        """Add unit `vectors` (count, dim) for `digests` not in the table, and return how many fit in `bytes_max`."""
        added = 0
        while added < len(digests):
            block = next((block for block in self._blocks if block.free_rows), None) or self._grow(vectors, bytes_max)
            if block is None:
                break
            rows = np.flatnonzero(block.is_free)[: len(digests) - added]
            batch = slice(added, added + len(rows))
            block.vectors.write(rows, vectors[batch])
            block.digests[rows] = np.frombuffer(b"".join(digests[batch]), block.digests.dtype)
            block.tags[rows] = _tags_of(digests[batch])
            block.is_free[rows] = False
            block.free_rows -= len(rows)
            added += len(rows)
        self._count += added
        return added

    def _grow(self, sample: NDArray[np.float32], bytes_max: int) -> _Block | None:
        """Append a block for vectors like those in `sample`, or return None if the table has reached `bytes_max`."""
        exact_bytes = min(min(self._exact_bytes_max, bytes_max) - self.nbytes, EXACT_BLOCK_BYTES_MAX)
        is_exact = exact_bytes >= _ROW_BYTES + 4 * self.dim
        row_bytes = _ROW_BYTES + (4 * self.dim if is_exact else CODE_BYTES)
        rows = (exact_bytes if is_exact else bytes_max - self.nbytes) // row_bytes
        rows = min(rows, max(BLOCK_ROWS_MIN, self._count), BLOCK_ROWS_MAX)
        if rows <= 0:
            return None
        vectors = _ExactVectors(rows, self.dim) if is_exact else SignCodes(rows, normalize(sample.mean(axis=0)))
        self._blocks.append(_Block(rows, vectors))
        self.nbytes += rows * row_bytes
        return self._blocks[-1]

    def discard(self, digests: Collection[bytes]) -> Generator[None, None, None]:
        """Free the rows of `digests`, which should be a set or a dict, in one pass over the table."""
        is_wanted = np.zeros(_TAGS, np.bool_)
        is_wanted[_tags_of(digests)] = True
        for block in self._blocks:
            tagged = np.flatnonzero(is_wanted.take(block.tags) & ~block.is_free)
            rows = tagged[[digest in digests for digest in block.digests[tagged].tolist()]]
            block.is_free[rows] = True
            block.free_rows += len(rows)
            self._count -= len(rows)
            yield

    def shortlist(self, query: NDArray[np.float32], count: int) -> Generator[None, None, dict[bytes, float]]:
        """Return digests and estimated cosines of the `count` rows nearest to the unit vector `query`, best first."""
        prepared, rough = Query(query), _TopRows(REFINE_FACTOR * count)
        for number, block in enumerate(self._blocks):
            cosines = block.vectors.estimate(prepared)
            rows = np.flatnonzero((cosines > rough.threshold) & ~block.is_free)
            rough.add(number * BLOCK_ROWS_MAX + rows, cosines[rows])
            yield
        rough.trim()
        numbers, rows = np.divmod(rough.rows, BLOCK_ROWS_MAX)
        for number, block in enumerate(self._blocks):
            in_block = np.flatnonzero(numbers == number)
            for start in range(0, len(in_block), _REFINE_ROWS):
                selected = in_block[start : start + _REFINE_ROWS]
                rough.cosines[selected] = block.vectors.refine(prepared, rows[selected])
                yield
        best = np.argsort(-rough.cosines)[:count]
        return {self._blocks[numbers[at]].digests[rows[at]].tobytes(): float(rough.cosines[at]) for at in best}


class _TopRows:
    """Collects the `count` rows with the highest cosines. Rows at or below `threshold` need not be offered."""

    def __init__(self, count: int) -> None:
        self.rows: NDArray[np.intp] = np.empty(0, np.intp)
        self.cosines: NDArray[np.float32] = np.empty(0, np.float32)
        self.threshold = -np.inf
        self._count = count

    def add(self, rows: NDArray[np.intp], cosines: NDArray[np.float32]) -> None:
        self.rows, self.cosines = np.concatenate((self.rows, rows)), np.concatenate((self.cosines, cosines))
        if len(self.rows) > 2 * self._count:
            self.trim()

    def trim(self) -> None:
        if len(self.rows) > self._count:
            best = np.argpartition(-self.cosines, self._count)[: self._count]
            self.rows, self.cosines = self.rows[best], self.cosines[best]
            self.threshold = float(self.cosines.min())


def first_shortlist_size(count: int) -> int:
    """Return how many candidates to rerank in order to find the best `count`."""
    return SHORTLIST_MIN + WIDEN_FACTOR * count


def next_shortlist_size(size: int, shortlist: Collection[bytes], exact: Mapping[bytes, float], count: int) -> int:
    """Return the size of a longer shortlist to rerank, or 0 if the best `count` by `exact` cosines can be trusted.

    If some of them were far down the `shortlist`, others probably missed it. This is typical of text queries, whose
    cosines differ by little more than the error of the estimates.
    """
    if len(shortlist) < size or size >= SHORTLIST_MAX:
        return 0
    best = set(nlargest(count, exact, key=exact.__getitem__))
    if len(best) == count and best <= set(islice(shortlist, size // 3)):
        return 0
    return min(WIDEN_FACTOR * size, SHORTLIST_MAX)


def _tags_of(digests: Collection[bytes]) -> list[int]:
    return [hash(digest) % _TAGS for digest in digests]


def dot_rows(vectors: NDArray[np.float32], query: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return `vectors @ query` without BLAS, whose threads would spin on the encoder's cores."""
    products: NDArray[np.float32] = np.einsum("ij,j->i", vectors, query)
    return products


def normalize(vectors: NDArray[np.float32]) -> NDArray[np.float32]:
    """Scale `vectors` (..., dim) to unit length. A zero vector stays zero, so its similarity to everything is 0."""
    lengths = np.sqrt(np.einsum("...i,...i->...", vectors, vectors, dtype=np.float64))[..., None]
    scaled = np.empty(vectors.shape, np.float32)
    np.divide(vectors, np.where(lengths > 0, lengths, 1), out=scaled)
    return scaled
