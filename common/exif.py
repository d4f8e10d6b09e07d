"""EXIF orientation rules, which the client and the encoder must apply identically.

Pillow is optional for clients, so import this module only from code that already requires it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from PIL.Image import Image, Transpose

EXIF_PREFIX = b"Exif\0\0"
ORIENTATION_TAG = 0x0112
TRANSPOSE_BY_ORIENTATION = {
    2: Transpose.FLIP_LEFT_RIGHT,
    3: Transpose.ROTATE_180,
    4: Transpose.FLIP_TOP_BOTTOM,
    5: Transpose.TRANSPOSE,
    6: Transpose.ROTATE_270,
    7: Transpose.TRANSVERSE,
    8: Transpose.ROTATE_90,
}
"""The operation that turns an image upright, for each EXIF orientation except 1 (already upright)."""
AUTO_ORIENTED_FORMATS = ("HEIF", "TIFF")
"""Pillow formats whose decoders apply the orientation themselves."""

_TYPE_SHORT = 3
_ENTRY_BYTES = 12


class Entry(NamedTuple):
    """An entry of a TIFF directory, at `offset` in the EXIF data."""

    offset: int
    tag: int
    field_type: int
    values: int
    first_short: int


def find_transpose(image: Image) -> Transpose | None:
    """Return the operation that turns a decoded file upright, or None if it is upright."""
    if image.format in AUTO_ORIENTED_FORMATS:
        return None
    try:
        orientation = image.getexif().get(ORIENTATION_TAG)
    except Exception:  # An unrelated tag is malformed.
        orientation = None
    if orientation is None:
        orientation = read_orientation(image.info.get("exif"))
    return None if orientation is None else TRANSPOSE_BY_ORIENTATION.get(orientation)


def read_orientation(exif: object) -> int | None:
    """Return the orientation in raw EXIF data, or None if `exif` is not bytes or has no readable orientation.

    Other tags are skipped. Pillow stops at the first malformed tag, which may precede the orientation.
    """
    if not isinstance(exif, bytes):
        return None
    for entry in iter_entries(exif):
        if (entry.tag, entry.field_type, entry.values) == (ORIENTATION_TAG, _TYPE_SHORT, 1):
            return entry.first_short
    return None


def iter_entries(exif: bytes) -> Iterator[Entry]:
    """Yield the entries of the first directory in raw EXIF data, as far as they are complete."""
    tiff = exif.removeprefix(EXIF_PREFIX)
    order = "<" if tiff.startswith(b"II") else ">"
    with suppress(struct.error):  # The data is truncated.
        (start,) = struct.unpack_from(order + "I", tiff, 4)
        (entries,) = struct.unpack_from(order + "H", tiff, start)
        for offset in range(start + 2, start + 2 + _ENTRY_BYTES * entries, _ENTRY_BYTES):
            yield Entry(len(exif) - len(tiff) + offset, *struct.unpack_from(order + "HHIH", tiff, offset))
