"""Exact, brute-force nearest-neighbor search by cosine similarity."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

# Vectors are stored in fixed-size blocks, so growth never copies them or doubles their memory. The OS commits a block's
# pages as it fills.
BLOCK_ROWS = 16_384


class VectorTable:
    """Maps packed keys to unit vectors of dimension `dim`."""

    def __init__(self, dim: int) -> None:
        self.dim = dim
        self._blocks: list[NDArray[np.float32]] = []
        self._keys: list[bytes] = []
        self._rows: dict[bytes, int] = {}

    def __len__(self) -> int:
        return len(self._keys)

    def __contains__(self, key: bytes) -> bool:
        return key in self._rows

    @property
    def nbytes(self) -> int:
        """The size of the vectors in bytes, excluding their keys."""
        return 4 * self.dim * len(self._keys)

    def put(self, key: bytes, vector: NDArray[np.float32]) -> None:
        """Normalize `vector` and store it under `key`, replacing any previous value."""
        if (row := self._rows.get(key)) is None:
            row = self._rows[key] = len(self._keys)
            self._keys.append(key)
            if row == BLOCK_ROWS * len(self._blocks):
                self._blocks.append(np.zeros((BLOCK_ROWS, self.dim), np.float32))
        self._get_row(row)[:] = normalize(vector)

    def discard(self, key: bytes) -> None:
        """Remove `key` if it is present, moving the last vector into its row."""
        if (row := self._rows.pop(key, None)) is None:
            return
        last = self._keys.pop()
        if last != key:
            self._get_row(row)[:] = self._get_row(len(self._keys))
            self._keys[row] = last
            self._rows[last] = row
        del self._blocks[-(-len(self._keys) // BLOCK_ROWS) :]

    def nearest(self, vector: NDArray[np.float32], count: int) -> list[tuple[bytes, float]]:
        """Return the `count` keys nearest to `vector` with their cosine similarities, best first."""
        if not self._keys:
            return []
        query = normalize(vector)
        cosines = np.concatenate([block @ query for block in self._iter_blocks()])
        rows = np.arange(len(cosines)) if count >= len(cosines) else np.argpartition(-cosines, count)[:count]
        found = [(self._keys[row], min(1.0, float(cosines[row]))) for row in rows]
        return sorted(found, key=lambda item: (-item[1], item[0]))

    def _iter_blocks(self) -> Iterator[NDArray[np.float32]]:
        """Yield the occupied rows of each block."""
        for number, block in enumerate(self._blocks):
            yield block[: len(self._keys) - number * BLOCK_ROWS]

    def _get_row(self, row: int) -> NDArray[np.float32]:
        """Return a writable view of the vector in `row`."""
        vector: NDArray[np.float32] = self._blocks[row // BLOCK_ROWS][row % BLOCK_ROWS]
        return vector

    def check(self) -> None:
        """Assert that the row map and the blocks are consistent with the keys."""
        assert self._rows == {key: row for row, key in enumerate(self._keys)}
        assert len(self._blocks) == -(-len(self._keys) // BLOCK_ROWS)


def normalize(vector: NDArray[np.float32]) -> NDArray[np.float32]:
    """Scale `vector` to unit length. A zero vector stays zero, so its similarity to everything is 0."""
    length = float(np.linalg.norm(vector.astype(np.float64)))
    scaled: NDArray[np.float32] = (vector / length if length else vector).astype(np.float32)
    return scaled
