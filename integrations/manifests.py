"""Stores bytes in a feature matrix, and decodes a packed result's manifest without copying its large arrays."""

from __future__ import annotations

from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

# Bytes fill three quarters of each float32. This fourth byte keeps the value finite.
_HIGH_BYTE: Final = 0x3F
# Copying an array of this size takes about as long as finding it in the manifest.
_VIEWED_BYTES_MIN: Final = 64 * 1024
# The first bytes of MessagePack's arrays and of its longest binary strings, whose header has five bytes.
_LIST_MARKS: Final = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
_BINARY_MARK: Final = 0xC6
_ARRAY_TAGS: Final = ("array", "tensor")
_DATA_POSITION: Final = 3

_split_list = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def spread_bytes(data: bytes, width: int) -> NDArray[np.float32]:
    """Return finite floats of shape (rows, width) that hold `data`, three bytes in each."""
    rows = -(-len(data) // (3 * width))
    words = np.full((rows * width, 4), _HIGH_BYTE, np.uint8)
    _copy_columns(np.frombuffer(data.ljust(3 * width * rows), np.uint8).reshape(-1, 3), words)
    return words.view("<f4").reshape(rows, width)


def gather_bytes(values: NDArray[Any], size: int) -> memoryview:
    """Return the first `size` bytes that `spread_bytes` has put in `values`."""
    words = np.ascontiguousarray(values).view(np.uint8).reshape(-1, 4)
    triples = np.empty((len(words), 3), np.uint8)
    _copy_columns(words, triples)
    return triples.reshape(-1).data[:size]


def _copy_columns(source: NDArray[np.uint8], target: NDArray[np.uint8]) -> None:
    """Copy the first three bytes of each row. Copying `[:, :3]` at once takes five times as long, a call per row."""
    rows_in_cache = 64 * 1024
    for start in range(0, len(source), rows_in_cache):
        rows = slice(start, start + rows_in_cache)
        for column in range(3):
            target[rows, column] = source[rows, column]


def decode_manifest(data: memoryview) -> Any:
    """Decode MessagePack, but return the bytes of each large array or tensor as a view of `data`."""
    if len(data) < _VIEWED_BYTES_MIN or data[0] not in _LIST_MARKS:
        return msgspec.msgpack.decode(data)
    items: list[Any] = _split_list(data)  # msgspec's annotations omit that `Raw` is a buffer.
    if max(map(len, items)) < _VIEWED_BYTES_MIN:
        return msgspec.msgpack.decode(data)
    tree: list[Any] = []
    for item in items:
        view = memoryview(item)
        is_data = len(tree) == _DATA_POSITION and tree[0] in _ARRAY_TAGS and view[0] == _BINARY_MARK
        tree.append(view[5:] if is_data else decode_manifest(view))
    return tree
