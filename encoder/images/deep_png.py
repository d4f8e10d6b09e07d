"""Stretches 16-bit PNGs with color or alpha that use little of their range. Pillow reads only their high bytes."""

from __future__ import annotations

import io
from typing import TYPE_CHECKING, cast

import numpy as np
from PIL import Image

from .levels import NARROW_FRACTION, convert_to_gray

if TYPE_CHECKING:
    from PIL.ImageFile import ImageFile

_DEPTH_AND_COLOR_TYPE = slice(24, 26)
# For each of those header values: the raw mode that exposes the low bytes, and the bands in which R, G and B appear.
_LOW_BYTES = {b"\x10\x02": ("RGB;16L", "RGB"), b"\x10\x04": ("RGBA", "GGG"), b"\x10\x06": ("RGBA;16L", "RGB")}


def stretch_narrow_png(image: ImageFile, data: bytes) -> None:
    """Stretch `image`, loaded from `data`, in place if it is such a PNG. All colors share one range."""
    if image.format != "PNG" or (layout := _LOW_BYTES.get(data[_DEPTH_AND_COLOR_TYPE])) is None:
        return
    extrema = cast("tuple[tuple[int, int], ...]", image.getextrema())[:3]
    if np.ptp(extrema) >= 256 * NARROW_FRACTION or "transparency" in image.info:
        return
    gray = convert_to_gray(_read_stacked_colors(image, data, *layout))
    bands = [gray.crop((0, top, image.width, top + image.height)) for top in range(0, gray.height, image.height)]
    image.paste(Image.merge(image.mode, [*bands, *map(image.getchannel, image.mode[3:])]))


def _read_stacked_colors(high: ImageFile, data: bytes, raw_mode: str, low_bands: str) -> Image.Image:
    """Decode the low bytes, and return the 16-bit red, green and blue planes as one image of three times the height."""
    low = Image.open(io.BytesIO(data), formats=["PNG"])
    low.tile = [tile._replace(args=raw_mode) for tile in low.tile]
    samples = np.empty((3, high.height, high.width, 2), np.uint8)
    for index, band in enumerate(low_bands):
        samples[index, ..., 0] = np.asarray(low.getchannel(band))
        samples[index, ..., 1] = np.asarray(high.getchannel(index))
    low.close()
    stacked = Image.fromarray(samples.view("<u2").reshape(-1, high.width))
    stacked.format = high.format
    return stacked
