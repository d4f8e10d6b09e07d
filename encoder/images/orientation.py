"""Applies EXIF orientation, tolerating malformed metadata."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...common.exif import AUTO_ORIENTED_FORMATS, ORIENTATION_TAG, TRANSPOSE_BY_ORIENTATION, read_orientation

if TYPE_CHECKING:
    from PIL.Image import Image


def apply_orientation(image: Image, rgb: Image) -> Image:
    """Return `rgb` rotated or flipped according to the EXIF orientation of its source, `image`."""
    if image.format in AUTO_ORIENTED_FORMATS:
        return rgb
    try:
        orientation = image.getexif().get(ORIENTATION_TAG)
    except Exception:  # An unrelated tag is malformed.
        orientation = None
    if orientation is None:
        orientation = read_orientation(image.info.get("exif"))
    return rgb.transpose(TRANSPOSE_BY_ORIENTATION[orientation]) if orientation in TRANSPOSE_BY_ORIENTATION else rgb
