"""Tests for supported and unsupported TIFF variants."""

from __future__ import annotations

import numpy as np
import PIL
import pytest
from edgecache.protocol.errors import ImageTooLarge, UnsupportedImage
from PIL import Image, ImageCms

from ..tiffs import tiff
from .helpers import noise, pixels_of, saved

COLORS = Image.fromarray(noise(3, 4)).resize((64, 48), Image.Resampling.BICUBIC)


def image_in_mode(mode: str) -> Image.Image:
    if mode == "LAB":
        srgb, lab = ImageCms.createProfile("sRGB"), ImageCms.createProfile("LAB")
        converted = ImageCms.profileToProfile(COLORS, srgb, lab, outputMode="LAB")
        assert converted is not None
        return converted
    return COLORS.convert(mode)


@pytest.mark.parametrize("compression", [None, "tiff_lzw", "tiff_adobe_deflate", "jpeg"])
@pytest.mark.parametrize("mode", ["RGB", "RGBX", "RGBA", "CMYK", "YCbCr", "LAB"])
def test_color_modes_and_compressions_decode_identically(mode: str, compression: str | None) -> None:
    options = {} if compression is None else {"compression": compression}
    if (mode, compression) == ("YCbCr", None) and int(PIL.__version__.partition(".")[0]) < 13:
        with pytest.raises(UnsupportedImage, match="needs Pillow 13"):
            pixels_of(saved(image_in_mode(mode), "TIFF"))
        return
    decoded = pixels_of(saved(image_in_mode(mode), "TIFF", **options)).astype(int)
    assert np.abs(decoded - np.asarray(COLORS)).mean() < (12 if compression == "jpeg" else 3)


@pytest.mark.parametrize("mode", ["1", "L", "LA", "P", "PA"])
def test_grayscale_and_palette_decode(mode: str) -> None:
    image = COLORS.convert("P").convert("PA") if mode == "PA" else COLORS.convert(mode)
    assert np.array_equal(pixels_of(saved(image, "TIFF")), np.asarray(image.convert("RGB")))


@pytest.mark.parametrize("compression", [None, "tiff_lzw"])
def test_orientation_is_applied_once(compression: str | None) -> None:
    exif = Image.Exif()
    exif[0x0112] = 6
    rotated = COLORS.transpose(Image.Transpose.ROTATE_90)
    options = {} if compression is None else {"compression": compression}
    assert np.array_equal(pixels_of(saved(rotated, "TIFF", exif=exif, **options)), np.asarray(COLORS))


def test_raw_file_thumbnail_is_rejected() -> None:
    small = tiff((1, 1), bytes(3), (8, 8, 8), photometric=2, t254=1)
    assert pixels_of(small).shape == (1, 1, 3)  # A thumbnail without a full-size image is accepted.
    for raw in (
        tiff((1, 1), bytes(3), (8, 8, 8), photometric=2, t254=1, t330=8),
        tiff((1, 1), bytes(3), (8, 8, 8), photometric=2, t50706=1),
        tiff((1, 1), bytes(2), 16, photometric=32803, t50706=1),
    ):
        with pytest.raises(UnsupportedImage, match=r"a camera's raw file .*: send the JPEG that the camera"):
            pixels_of(raw)


def test_a_tiff_that_pillow_would_misread_is_refused() -> None:
    with pytest.raises(UnsupportedImage, match="save it as RGB"):
        pixels_of(tiff((2, 2), bytes(6), (8, 8, 8), photometric=6, t530=0x20002))
    with pytest.raises(UnsupportedImage, match="save them interleaved"):
        pixels_of(tiff((1, 1), bytes(6), (16, 16, 16), photometric=2, t284=2))
    with pytest.raises(ImageTooLarge, match="tiles of 10000000000 pixels"):
        pixels_of(tiff((1, 1), bytes(3), (8, 8, 8), photometric=2, t322=100_000, t323=100_000))
