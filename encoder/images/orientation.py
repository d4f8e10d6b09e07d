"""Turns a picture upright, however odd the metadata that its camera wrote."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...common.exif import AUTO_ORIENTED_FORMATS, ORIENTATION_TAG, TRANSPOSE_BY_ORIENTATION, read_orientation

if TYPE_CHECKING:
    from PIL.Image import Image


def upright(picture: Image, rgb: Image) -> Image:
    """Turn `rgb`, which was made from `picture`, the way that the orientation in `picture` says."""
    if picture.format in AUTO_ORIENTED_FORMATS:
        return rgb
    try:
        orientation = picture.getexif().get(ORIENTATION_TAG)
    except Exception:  # another tag is broken
        orientation = None
    if orientation is None:
        orientation = read_orientation(picture.info.get("exif"))
    return rgb.transpose(TRANSPOSE_BY_ORIENTATION[orientation]) if orientation in TRANSPOSE_BY_ORIENTATION else rgb
