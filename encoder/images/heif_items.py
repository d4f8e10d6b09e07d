"""Reads the items of a HEIF file (ISO/IEC 23008-12) in the layouts that phones write."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple, TypeVar

from .boxes import iter_boxes

_Key = TypeVar("_Key")
_Value = TypeVar("_Value")
_VERSION_AND_FLAGS_BYTES = 4

Properties = list[tuple[bytes, bytes]]
"""The type and contents of each property of an item."""


class UnusualFile(ValueError):
    """The file is damaged, or uses a feature that only libheif implements."""


def require(condition: bool) -> None:
    if not condition:
        raise UnusualFile


class FieldReader:
    """Reads consecutive big-endian integers."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    def read(self, size_bytes: int) -> int:
        start = self._offset
        self._offset += size_bytes
        require(self._offset <= len(self._data))
        return int.from_bytes(self._data[start : self._offset], "big")


class _Extent(NamedTuple):
    source: int
    """0 for the whole file, and 1 for its `idat` box."""
    start: int
    length: int


class HeifItems:
    """The type, properties, inputs and data of each item, by its ID.

    Raises `UnusualFile`, or `LookupError` if a box or an item is missing.
    """

    def __init__(self, data: bytes) -> None:
        meta = next((span for kind, span in iter_boxes(data, slice(None)) if kind == b"meta"), slice(0))
        boxes = _index(_iter_children(_strip_version(data[meta])))
        self.primary = FieldReader(_strip_version(boxes[b"pitm"])).read(2)
        self.types = _index(_iter_types(boxes[b"iinf"]))
        self.inputs = _index(_iter_inputs(boxes[b"iref"]))
        self.properties = _index(_iter_properties(boxes[b"iprp"]))
        self._extents = _index(_iter_extents(boxes[b"iloc"]))
        self._sources = data, boxes.get(b"idat", b"")

    def read(self, item: int) -> bytes:
        source, start, length = self._extents[item]
        contents = self._sources[source][start : start + length]
        require(len(contents) == length > 0)
        return contents


def _index(pairs: Iterable[tuple[_Key, _Value]]) -> dict[_Key, _Value]:
    """Build a dictionary. A repeated key is refused, because libheif might choose the other value."""
    values: dict[_Key, _Value] = {}
    for key, value in pairs:
        require(key not in values)
        values[key] = value
    return values


def _iter_children(box: bytes) -> Iterator[tuple[bytes, bytes]]:
    for kind, span in iter_boxes(box, slice(None)):
        yield kind, box[span]


def _strip_version(box: bytes, version: int = 0) -> bytes:
    require(box[0] == version)
    return box[_VERSION_AND_FLAGS_BYTES:]


def _iter_types(iinf: bytes) -> Iterator[tuple[int, bytes]]:
    for kind, infe in _iter_children(_strip_version(iinf)[2:]):  # The entries follow their count.
        require(kind == b"infe")
        entry = _strip_version(infe, 2)
        yield FieldReader(entry).read(2), entry[4:8]


def _iter_inputs(iref: bytes) -> Iterator[tuple[int, list[int]]]:
    """Yield each derived image, such as a grid, with the items that it consists of."""
    for kind, reference in _iter_children(_strip_version(iref)):
        if kind == b"dimg":
            fields = FieldReader(reference)
            item = fields.read(2)
            count = fields.read(2)
            yield item, [fields.read(2) for _ in range(count)]


def _iter_properties(iprp: bytes) -> Iterator[tuple[int, Properties]]:
    boxes = _index(_iter_children(iprp))
    properties = dict(enumerate(_iter_children(boxes[b"ipco"]), 1))
    fields = FieldReader(boxes[b"ipma"])
    require(fields.read(1) == 0)
    index_bytes = 1 + (fields.read(3) & 1)
    essential_flag = 1 << (8 * index_bytes - 1)
    for _ in range(fields.read(4)):
        item = fields.read(2)
        count = fields.read(1)
        yield item, [properties[fields.read(index_bytes) & ~essential_flag] for _ in range(count)]


def _iter_extents(iloc: bytes) -> Iterator[tuple[int, _Extent]]:
    fields = FieldReader(iloc)
    version = fields.read(_VERSION_AND_FLAGS_BYTES) >> 24
    offset_bytes, length_bytes = divmod(fields.read(1), 16)
    base_bytes, index_bytes = divmod(fields.read(1), 16)
    require(version <= 1 and index_bytes == 0)
    for _ in range(fields.read(2)):
        item = fields.read(2)
        source = fields.read(2) if version else 0
        external_file = fields.read(2)
        base = fields.read(base_bytes)
        extent_count = fields.read(2)
        require(external_file == 0 and extent_count == 1)
        yield item, _Extent(source, base + fields.read(offset_bytes), fields.read(length_bytes))
