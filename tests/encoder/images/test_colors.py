"""Tests for alpha compositing."""

from __future__ import annotations

import struct

import numpy as np
import pytest
from numpy.typing import NDArray
from PIL import Image

from .helpers import noise, pixels_of, saved


def bmp(rgba: NDArray[np.uint8]) -> bytes:
    """Return a BMP with an alpha mask. Some writers declare one but fill only three of the four bytes."""
    height, width, _ = rgba.shape
    pixels = rgba[::-1, :, [2, 1, 0, 3]].tobytes()
    masks = struct.pack("<4I", 0xFF0000, 0xFF00, 0xFF, 0xFF000000)
    header = struct.pack("<IiiHHIIiiII", 108, width, height, 1, 32, 3, len(pixels), 0, 0, 0, 0) + masks + bytes(52)
    return struct.pack("<2sIHHI", b"BM", 14 + len(header) + len(pixels), 0, 0, 14 + len(header)) + header + pixels


def with_alpha(colors: NDArray[np.uint8], alpha: int) -> NDArray[np.uint8]:
    return np.dstack([colors, np.full(colors.shape[:2], alpha, np.uint8)])


def test_bmp_with_zero_alpha_is_opaque() -> None:
    colors = noise(6, 5)
    assert np.array_equal(pixels_of(bmp(with_alpha(colors, 0))), colors)
    assert (pixels_of(bmp(np.zeros((6, 5, 4), np.uint8))) == 0).all()  # An all-black image stays black.
    half = with_alpha(colors, 0)
    half[0, 0] = 255
    assert (pixels_of(bmp(half)) == 255).all()


@pytest.mark.parametrize("format", ["PNG", "TIFF", "WEBP"])
def test_zero_alpha_is_ignored_if_colors_are_set(format: str) -> None:
    colors = noise(6, 5)
    hidden = Image.fromarray(with_alpha(colors, 0))
    assert np.array_equal(pixels_of(saved(hidden, format, lossless=True, exact=True)), colors)


@pytest.mark.parametrize("format", ["PNG", "TIFF", "WEBP"])
def test_blank_transparent_image_becomes_white(format: str) -> None:
    assert (pixels_of(saved(Image.new("RGBA", (6, 5)), format, lossless=True, exact=True)) == 255).all()


def test_premultiplied_alpha_is_applied_once() -> None:
    red = Image.new("RGBA", (1, 1), (255, 0, 0, 128))
    multiplied = saved(red, "TIFF").replace(struct.pack("<HHIH", 338, 3, 1, 2), struct.pack("<HHIH", 338, 3, 1, 1))
    multiplied = multiplied.replace(b"\xff\0\0\x80", b"\x80\0\0\x80")
    assert pixels_of(multiplied).tolist() == [[[255, 127, 127]]]


def test_one_transparent_pixel_in_an_opaque_image_is_composited() -> None:
    colors = noise(6, 5)
    rgba = with_alpha(colors, 255)
    assert np.array_equal(pixels_of(saved(Image.fromarray(rgba), "PNG")), colors)
    rgba[-1, -1, 3], colors[-1, -1] = 0, 255
    assert np.array_equal(pixels_of(saved(Image.fromarray(rgba), "PNG")), colors)
