"""Tests for AVIF crops and alpha planes."""

from __future__ import annotations

import struct

import numpy as np
import pytest
from edgecache.common.exif import TRANSPOSE_BY_ORIENTATION
from edgecache.encoder.images.avif import read_crop, repair_alpha
from edgecache.encoder.images.decoding import decode_image
from PIL import Image

from .helpers import CORNERS, file_of, pixels_of, saved

TRANSLUCENT = Image.merge("RGBA", [*CORNERS.split(), Image.linear_gradient("L").resize(CORNERS.size)])
CROP = (41, 1, 30, 1, -7, 2, 5, 1)  # Width, height and the center's offsets, as fractions.


def cropped_file(crop: tuple[int, ...], orientation: int = 1) -> bytes:
    """Pillow cannot write a crop, so write a color profile of the same size and turn it into one."""
    image = CORNERS.copy()
    image.info["icc_profile"] = placeholder = b"x" * 28
    file = bytearray(file_of("AVIF", image, orientation))
    file[file.index(b"ipma") + 18] |= 0x80  # A crop must be marked as essential.
    return bytes(file.replace(b"colrprof" + placeholder, b"clap" + struct.pack(">8i", *crop)))


@pytest.mark.parametrize("orientation", [1, 2, 6, 7])
def test_crop_is_applied_before_orientation(orientation: int) -> None:
    expected = decode_image(file_of("AVIF")).crop((40, 38, 81, 68))
    if orientation != 1:
        expected = expected.transpose(TRANSPOSE_BY_ORIENTATION[orientation])
    assert np.array_equal(pixels_of(cropped_file(CROP, orientation)), expected)


@pytest.mark.parametrize("width", [(0, 1), (41, 0), (128, 1), (-1, 1)])
def test_invalid_crop_is_ignored(width: tuple[int, int]) -> None:
    assert decode_image(cropped_file((*width, *CROP[2:]))).size == CORNERS.size


@pytest.mark.parametrize("is_premultiplied", [False, True])
@pytest.mark.parametrize("has_size", [False, True])
def test_alpha_matches_png(is_premultiplied: bool, has_size: bool) -> None:
    file = bytearray(saved(TRANSLUCENT, "AVIF", quality=90, alpha_premultiplied=is_premultiplied))
    if not has_size:
        file[file.index(b"ipma") + 22] = 0  # The first property of the second item.
    assert (repair_alpha(bytes(file)) == file) == has_size
    assert np.abs(pixels_of(bytes(file)).astype(int) - pixels_of(saved(TRANSLUCENT))).mean() < 2


def test_corrupt_properties_never_raise_or_enlarge_the_image() -> None:
    file = cropped_file(CROP)
    for offset in range(file.index(b"mdat")):
        for byte in (b"\0", b"\1", b"\xff"):
            corrupt = file[:offset] + byte + file[offset + 1 :]
            assert len(repair_alpha(corrupt)) == len(file)
            assert all(0 <= edge <= CORNERS.width for edge in read_crop(corrupt, CORNERS.size) or ())
