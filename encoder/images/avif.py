"""Reads the item properties of an AVIF file (ISO/IEC 23008-12) for the two cases that Pillow does not handle.

Pillow ignores the crop (`clap`), and rejects files from early encoders whose alpha plane has no size (`ispe`).
"""

from __future__ import annotations

import struct
from contextlib import suppress
from fractions import Fraction
from typing import NamedTuple

from .boxes import iter_boxes

_FULL_BOX_BYTES = 4  # The version and flags that precede the contents of some boxes.


class _Property(NamedTuple):
    contents: slice
    association: slice
    """The position of the index that assigns this property to its item."""


def read_crop(data: bytes, size: tuple[int, int]) -> tuple[int, int, int, int] | None:
    """Return the primary image's crop as (left, top, right, bottom) before rotation, or None if it has no valid one."""
    primary, _ = _read_items(data)
    with suppress(KeyError, struct.error, ZeroDivisionError):
        numbers = struct.unpack(">4IiIiI", data[primary[b"clap"].contents])
        width, height, dx, dy = map(Fraction, numbers[::2], numbers[1::2])
        left, top = (
            ((size[0] - width) / 2 + dx) // 1,
            ((size[1] - height) / 2 + dy) // 1,
        )  # Offsets are from the center.
        right, bottom = left + round(width), top + round(height)
        if 0 <= left < right <= size[0] and 0 <= top < bottom <= size[1]:
            return left, top, right, bottom
    return None


def repair_alpha(data: bytes) -> bytes:
    """Return the file with the primary image's size assigned to an alpha plane that has none."""
    primary, items = _read_items(data)
    alpha = next((item for item in items if b"auxC" in item and b"ispe" not in item), None)
    if alpha is None or b"ispe" not in primary or b"pixi" not in alpha:
        return data
    # Overwriting the redundant bit depth property keeps every offset in the file valid.
    slot = alpha[b"pixi"].association
    return data[: slot.start] + data[primary[b"ispe"].association] + data[slot.stop :]


def _read_items(data: bytes) -> tuple[dict[bytes, _Property], list[dict[bytes, _Property]]]:
    """Return the properties by type of the primary item and of all items. Both are empty if they cannot be read."""
    try:
        meta = next(span for kind, span in iter_boxes(data, slice(0, len(data))) if kind == b"meta")
        boxes = dict(iter_boxes(data, slice(meta.start + _FULL_BOX_BYTES, meta.stop)))
        boxes |= iter_boxes(data, boxes[b"iprp"])
        properties, table = list(iter_boxes(data, boxes[b"ipco"])), boxes[b"ipma"]
        id_bytes, index_bytes = 4 if data[table.start] else 2, 1 + (data[table.start + 3] & 1)
        items: dict[int, dict[bytes, _Property]] = {}
        offset = table.start + _FULL_BOX_BYTES + 4  # Skip the entry count.
        while offset < table.stop:
            item = items.setdefault(int.from_bytes(data[offset : offset + id_bytes], "big"), {})
            first = offset + id_bytes + 1
            offset = first + index_bytes * data[first - 1]
            for start in range(first, offset, index_bytes):
                slot = slice(start, start + index_bytes)
                # Indexes start at 1, and the top bit marks essential properties.
                if index := int.from_bytes(data[slot], "big") % (1 << 8 * index_bytes - 1):
                    kind, contents = properties[index - 1]
                    item[kind] = _Property(contents, slot)
        return items[int.from_bytes(data[boxes[b"pitm"]][_FULL_BOX_BYTES:], "big")], list(items.values())
    except (StopIteration, LookupError):
        return {}, []
