"""A table of unit vectors by image digest that shortlists a query's nearest neighbors.

The table consists of numpy blocks, with no Python object per row. Operations on the whole table are generators that
yield after each block, so that the caller can let other work run. The table must not change in between.
"""

from __future__ import annotations

from heapq import nsmallest
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from ...protocol.keys import DIGEST_BYTES
from ...protocol.pooling import normalize
from .sign_codes import BITS_MAX, Query, SignCodes, code_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Generator, Sequence

    RowFilter: TypeAlias = Callable[[NDArray[Any]], NDArray[np.bool_]]

# Blocks grow with the table, so that a small table stays small. The largest takes less than 1 ms to scan.
BLOCK_ROWS_MIN, BLOCK_ROWS_MAX = 256, 32_768
EXACT_BLOCK_BYTES_MAX = 2 * 1024 * 1024
# A search for `k` rows reranks at most SHORTLIST_MIN + SHORTLIST_PER_RESULT * k candidates. Among a million
# entries, recall@10 was 0.98 or more on blends of real embeddings (`benchmarks.search.similar_recall`), and 0.82 for
# synthetic queries that resemble no entry (`benchmarks.search.similar`).
SHORTLIST_MIN, SHORTLIST_PER_RESULT = 6400, 16
# A row's digest, tag and occupancy flag.
_ROW_BYTES = DIGEST_BYTES + 4 + 1
_FREE_WINDOW_ROWS = 2048
_TAGS = 1 << 20
_ROUNDING = 1e-6


class Embeddings(NamedTuple):
    """Unit `vectors` (count, dim), with a digest and optionally a record to filter by for each. Digests may repeat."""

    digests: Sequence[bytes]
    vectors: NDArray[np.float32]
    attributes: NDArray[Any] | None = None

    def compare(self, query: NDArray[np.float32], select: RowFilter | None) -> NDArray[np.float32]:
        """Return each row's cosine similarity to a unit vector, or minus infinity if `select` rejects the row."""
        cosines = dot_rows(self.vectors, query)
        if select is not None and self.attributes is not None:
            cosines[~select(self.attributes)] = -np.inf
        return cosines


class _ExactVectors:
    """Unquantized vectors with the interface of `SignCodes`."""

    def __init__(self, rows: int, dim: int) -> None:
        self._vectors = np.zeros((rows, dim), np.float32)

    def write(self, rows: NDArray[np.intp], vectors: NDArray[np.float32]) -> None:
        self._vectors[rows] = vectors

    def bound(self, query: Query) -> NDArray[np.float32]:
        return dot_rows(self._vectors, query.vector)


class _Block:
    def __init__(self, rows: int, vectors: _ExactVectors | SignCodes, attribute_type: np.dtype[Any]) -> None:
        self.vectors = vectors
        self.digests = np.zeros(rows, f"V{DIGEST_BYTES}")
        self.attributes = np.zeros(rows, attribute_type)
        self.tags = np.zeros(rows, np.uint32)  # Short hashes of the digests, which `discard` scans.
        self.is_free = np.ones(rows, np.bool_)
        self.free_rows = rows


class VectorTable:
    """Stores vectors as precisely as its budgets allow.

    They are float32 while the table fits in `exact_bytes_max`, have several bits per coordinate while it fits in
    `fine_bytes_max`, and one bit after that. At twice that size, earlier codes are cut to one bit too. With
    `expected_rows`, the table skips precisions that it would outgrow.
    """

    def __init__(self, dim: int, exact_bytes_max: int, fine_bytes_max: int = 0, expected_rows: int = 0) -> None:
        self.dim = dim
        self.nbytes = 0
        self.margin = 0.0
        """By how much the cosine of an added vector may fall short of the one that reranking finds."""
        self._exact_bytes_max = exact_bytes_max if 4 * dim * expected_rows <= exact_bytes_max else 0
        self._fine_bytes_max = fine_bytes_max
        self._expected_rows = expected_rows
        self._blocks: list[_Block] = []
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, new: Embeddings, bytes_max: int) -> int:
        """Add rows, and return how many of them fit in `bytes_max`."""
        added = 0
        while added < len(new.digests):
            block = next((block for block in self._blocks if block.free_rows), None) or self._grow(new, bytes_max)
            if block is None:
                break
            first = int(block.is_free.argmax())
            rows = first + np.flatnonzero(block.is_free[first : first + _FREE_WINDOW_ROWS])[: len(new.digests) - added]
            batch = slice(added, added + len(rows))
            block.vectors.write(rows, new.vectors[batch])
            block.digests[rows] = np.frombuffer(b"".join(new.digests[batch]), block.digests.dtype)
            if new.attributes is not None:
                block.attributes[rows] = new.attributes[batch]
            block.tags[rows] = _tags_of(new.digests[batch])
            block.is_free[rows] = False
            block.free_rows -= len(rows)
            added += len(rows)
        self._count += added
        return added

    def _grow(self, sample: Embeddings, bytes_max: int) -> _Block | None:
        """Append a block for rows like those in `sample`, or return None if the table has reached `bytes_max`."""
        for block in self._blocks:
            if self.nbytes > min(2 * self._fine_bytes_max, bytes_max / 2) and isinstance(block.vectors, SignCodes):
                self.nbytes -= block.vectors.coarsen()
        attribute_type = np.dtype([]) if sample.attributes is None else sample.attributes.dtype
        fixed_bytes = _ROW_BYTES + attribute_type.itemsize
        missing = min(self._expected_rows - len(self), 8 * len(self))  # The first sample may be too small for an axis.
        rows = min(max(BLOCK_ROWS_MIN, missing, len(self) // 4), BLOCK_ROWS_MAX)
        exact_bytes = min(min(self._exact_bytes_max, bytes_max) - self.nbytes, EXACT_BLOCK_BYTES_MAX)
        is_exact = exact_bytes >= fixed_bytes + 4 * self.dim
        spare_bytes = (min(self._fine_bytes_max, bytes_max) - self.nbytes) / max(rows, self._expected_rows - len(self))
        bits = next((bits for bits in range(BITS_MAX, 1, -1) if fixed_bytes + code_bytes(bits) <= spare_bytes), 1)
        row_bytes = fixed_bytes + (4 * self.dim if is_exact else code_bytes(bits))
        if (rows := min(rows, (exact_bytes if is_exact else bytes_max - self.nbytes) // row_bytes)) <= 0:
            return None
        axis = normalize(sample.vectors.mean(axis=0))
        vectors = _ExactVectors(rows, self.dim) if is_exact else SignCodes(rows, axis, bits)
        self._blocks.append(_Block(rows, vectors, attribute_type))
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

    def shortlist(
        self, query: NDArray[np.float32], count: int, select: RowFilter | None = None
    ) -> Generator[None, None, Shortlist]:
        """Return the candidates for the `count` rows nearest to a unit vector, among those that `select` accepts."""
        prepared, top, compared = Query(query), _TopRows(SHORTLIST_MIN + SHORTLIST_PER_RESULT * count), 0
        for number, block in enumerate(self._blocks):
            is_eligible = ~block.is_free if select is None else ~block.is_free & select(block.attributes)
            if eligible := int(np.count_nonzero(is_eligible)):
                bounds = block.vectors.bound(prepared)
                rows = np.flatnonzero((bounds > top.threshold) & is_eligible)
                top.add(number * BLOCK_ROWS_MAX + rows, bounds[rows])
                compared += eligible
            yield
        top.trim()
        order = np.argsort(-top.bounds)
        numbers, rows = np.divmod(top.rows[order], BLOCK_ROWS_MAX)
        digests = np.empty(len(rows), f"V{DIGEST_BYTES}")
        for number, block in enumerate(self._blocks):
            in_block = np.flatnonzero(numbers == number)
            digests[in_block] = block.digests.take(rows[in_block])
        return Shortlist(digests, top.bounds[order] + np.float32(self.margin), count, compared)


class Shortlist:
    """Hands out candidates for exact comparison, until the bounds rule out the rest."""

    def __init__(self, digests: NDArray[np.void], bounds: NDArray[np.float32], count: int, compared: int) -> None:
        """Seek the best `count` among `digests`, whose `bounds` descend."""
        self.best: dict[bytes, float] = {}
        """The highest exact cosines so far, in descending order."""
        self.compared = compared
        self.reranked = 0
        self._digests, self._bounds, self._count = digests, bounds, count
        self._threshold = -np.inf

    def take_batch(self, size_max: int) -> list[bytes]:
        """Return the next candidates, or an empty list at the end."""
        batch = slice(self.reranked, self.reranked + min(self._count + 2 * self.reranked, size_max))
        digests: list[bytes] = self._digests[batch][self._bounds[batch] > self._threshold + _ROUNDING].tolist()
        self.reranked += len(digests)
        return digests

    def record(self, digests: Sequence[bytes], cosines: NDArray[np.float32]) -> None:
        """Accept the exact cosines of some candidates."""
        if rows := (cosines > self._threshold).nonzero()[0].tolist():
            better = {digests[at]: min(1.0, max(-1.0, float(cosines[at]))) for at in rows}
            self.best = dict(select_best(self.best | better, self._count))
            if len(self.best) == self._count:
                self._threshold = min(self.best.values())


class _TopRows:
    """Collects the `count` rows with the highest bounds. Rows at or below `threshold` need not be offered."""

    def __init__(self, count: int) -> None:
        self.rows: NDArray[np.intp] = np.empty(0, np.intp)
        self.bounds: NDArray[np.float32] = np.empty(0, np.float32)
        self.threshold = -np.inf
        self._count = count

    def add(self, rows: NDArray[np.intp], bounds: NDArray[np.float32]) -> None:
        self.rows, self.bounds = np.concatenate((self.rows, rows)), np.concatenate((self.bounds, bounds))
        if len(self.rows) > 2 * self._count:
            self.trim()

    def trim(self) -> None:
        if len(self.rows) > self._count:
            best = np.argpartition(-self.bounds, self._count)[: self._count]
            self.rows, self.bounds = self.rows[best], self.bounds[best]
            self.threshold = float(self.bounds.min())


def select_best(cosines: dict[bytes, float], count: int) -> list[tuple[bytes, float]]:
    """Return the `count` items with the highest cosines. Ties are ordered by digest."""
    return nsmallest(count, cosines.items(), key=lambda item: (-item[1], item[0]))


def _tags_of(digests: Collection[bytes]) -> NDArray[np.int64]:
    return np.fromiter(map(hash, digests), np.int64, len(digests)) & (_TAGS - 1)


def dot_rows(vectors: NDArray[np.float32], query: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return `vectors @ query` without BLAS, whose threads would spin on the encoder's cores."""
    products: NDArray[np.float32] = np.einsum("ij,j->i", vectors, query)
    return products
