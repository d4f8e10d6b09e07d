"""Applies EXIF orientations to images and their sizes."""

from __future__ import annotations

from typing import NamedTuple

from PIL.Image import Image, Transpose


class Orientation(NamedTuple):
    """The steps that turn stored pixels upright, in order."""

    swaps_axes: bool
    flips_horizontally: bool
    flips_vertically: bool


ORIENTATIONS = {
    None: Orientation(False, False, False),
    Transpose.FLIP_LEFT_RIGHT: Orientation(False, True, False),
    Transpose.FLIP_TOP_BOTTOM: Orientation(False, False, True),
    Transpose.ROTATE_180: Orientation(False, True, True),
    Transpose.TRANSPOSE: Orientation(True, False, False),
    Transpose.ROTATE_270: Orientation(True, True, False),
    Transpose.ROTATE_90: Orientation(True, False, True),
    Transpose.TRANSVERSE: Orientation(True, True, True),
}


def turn_upright(image: Image, transpose: Transpose | None) -> Image:
    return image if transpose is None else image.transpose(transpose)


def get_upright_size(image: Image, transpose: Transpose | None) -> tuple[int, int]:
    return (image.height, image.width) if ORIENTATIONS[transpose].swaps_axes else image.size
