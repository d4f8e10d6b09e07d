"""Tests for size limits and reduced JPEG decoding, using lowered limits."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.encoder.images import draft
from edgecache.encoder.images.decoding import decode_image
from edgecache.protocol.errors import ImageTooLarge
from PIL import Image

from .helpers import noise, saved

SMOOTH = Image.fromarray(noise(6, 8)).resize((1607, 1207), Image.Resampling.BICUBIC)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(draft, "PIXELS_MAX", 1_000_000)
    monkeypatch.setattr(draft, "JPEG_PIXELS_MAX", 3_000_000)
    monkeypatch.setattr(draft, "COEFFICIENTS_BYTES_MAX", 10_000_000)


@pytest.mark.parametrize("size", [(1600, 1200), (1601, 1200), (1600, 1207), (1607, 1207)])
@pytest.mark.parametrize("orientation", [1, 6])
def test_reduced_jpeg_is_not_cropped(size: tuple[int, int], orientation: int) -> None:
    exif = Image.Exif()
    exif[0x0112] = orientation
    file = saved(SMOOTH.crop((0, 0, *size)), "JPEG", quality=95, exif=exif)
    small = decode_image(file, 32)
    assert max(small.size) == 200
    assert (small.width > small.height) == (orientation == 1)
    full = SMOOTH.crop((0, 0, *size)).rotate(-90 if orientation == 6 else 0, expand=True)
    a, b = (np.asarray(image.resize((40, 40), Image.Resampling.BICUBIC)).astype(int) for image in (small, full))
    assert abs(a - b).max() <= 3


def test_oversized_jpeg_is_reduced_below_side_min() -> None:
    file = saved(SMOOTH, "JPEG")
    assert decode_image(file).size == decode_image(file, 1000).size == (803, 603)


def test_jpeg_has_higher_pixel_limit() -> None:
    with pytest.raises(ImageTooLarge, match="image of 1607 × 1207 = 1939649 pixels, at most 1000000"):
        decode_image(saved(SMOOTH))
    with pytest.raises(ImageTooLarge, match="image of 2000 × 1501 = 3002000 pixels, at most 3000000"):
        decode_image(saved(Image.new("L", (2000, 1501)), "JPEG"))


def test_progressive_jpeg_memory_is_limited() -> None:
    assert decode_image(saved(SMOOTH, "JPEG", progressive=True), 32).size == (200, 150)  # Chroma subsampled: 5.8 MB.
    assert decode_image(saved(SMOOTH, "JPEG", subsampling=0), 32).size == (200, 150)
    with pytest.raises(ImageTooLarge, match=r"it takes 11637894 bytes to decode, at most 10000000; jpegtran -copy all"):
        decode_image(saved(SMOOTH, "JPEG", progressive=True, subsampling=0), 32)


def test_multiscan_jpeg_memory_is_limited() -> None:
    frame = b"\xff\xc0\0\x11\x08" + bytes([0, 100, 0, 200]) + b"\x03\x01\x22\0\x02\x11\0\x03\x11\0"
    interleaved, separate = b"\xff\xda\0\x0c\x03", b"\xff\xda\0\x08\x01"
    assert draft._estimate_coefficient_bytes(b"\xff\xd8" + frame + interleaved + bytes(9)) == 0
    assert draft._estimate_coefficient_bytes(b"\xff\xd8" + frame + separate + bytes(9)) == 2 * 200 * 100 * 3 // 2
