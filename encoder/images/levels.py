"""Maps high-bit-depth and floating-point samples to 8-bit grayscale without clipping.

An 8-bit image or a 16-bit scan uses its full range from black to white. A thermal camera may use only 7,300 to 8,200,
and floats and 32-bit integers have no fixed range at all. The range is therefore inferred from the data. Samples that
fill a conventional range are interpreted in that range, and all others are min-max normalized, as viewers do.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import numpy as np
from PIL import Image

from .tiff import BITS, PHOTOMETRIC, SAMPLE_FORMAT, UNSIGNED, WHITE_IS_ZERO, get_tiff_tags

if TYPE_CHECKING:
    from numpy.typing import NDArray

NARROW_FRACTION = 0.25
"""Samples of more than 8 bits that span less than this part of their range (64 gray levels) are stretched."""

# Candidate white levels by Pillow mode. The first whose upper half contains the maximum sample is used.
_WHITE_LEVELS = {"I": (255, 65_535), "F": (1, 255, 65_535)}
_WHITE_OF_16_BITS, _WHITE_OF_12_BITS = 65_535, 4_095

# Work in strips, because each intermediate array for a whole 64-megapixel image would take another 256 MB.
_STRIP_PIXELS = 1 << 20


def convert_to_gray(image: Image.Image) -> Image.Image:
    """Convert an image of mode I;16, I or F to 8-bit grayscale. Infinities and NaNs become black."""
    tags = get_tiff_tags(image)
    white_levels = _WHITE_LEVELS.get(image.mode)
    if white_levels is None:
        white_levels = (_WHITE_OF_12_BITS if tags.get(BITS) == (12,) else _WHITE_OF_16_BITS,)
    is_unsigned = image.mode == "I" and bool(tags) and tags.get(SAMPLE_FORMAT, (UNSIGNED,)) == (UNSIGNED,)
    levels = _scale_to_uint8(image, white_levels, np.dtype(np.uint32) if is_unsigned else None)
    if tags.get(PHOTOMETRIC) == WHITE_IS_ZERO:  # Pillow inverts only 8-bit images itself.
        np.subtract(255, levels, out=levels)
    return Image.fromarray(levels)


def _scale_to_uint8(
    image: Image.Image, white_levels: tuple[int, ...], dtype: np.dtype[Any] | None
) -> NDArray[np.uint8]:
    """Scale the samples to uint8 (height, width)."""
    black, white = _choose_range(image, white_levels, dtype)
    levels = np.zeros((image.height, image.width), np.uint8)
    if white > black:  # A constant image stays black.
        for top, samples in _iter_strips(image, dtype):
            scaled = (samples.astype(np.float64) - black) * 255 / (white - black) + 0.5
            levels[top : top + len(samples)] = np.where(np.isfinite(samples), scaled, 0)
    return levels


def _choose_range(
    image: Image.Image, white_levels: tuple[int, ...], dtype: np.dtype[Any] | None
) -> tuple[float, float]:
    """Return the samples that map to black and white: a conventional range, or else the minimum and maximum."""
    if image.format == "HEIF":  # A photograph, which the decoder has scaled to 16 bits. A dark one must stay dark.
        return 0, _WHITE_OF_16_BITS
    low, high = np.inf, -np.inf
    for _, samples in _iter_strips(image, dtype):
        finite = samples[np.isfinite(samples)]
        if finite.size:
            low, high = min(low, float(finite.min())), max(high, float(finite.max()))
    has_fixed_range = image.format in ("PNG", "PPM")
    fitting = [_WHITE_OF_16_BITS] if has_fixed_range else [end for end in white_levels if end / 2 < high <= end]
    if low < 0 or not fitting:
        return low, high
    is_narrow = fitting[0] >= _WHITE_OF_12_BITS and 0 < high - low < NARROW_FRACTION * fitting[0]
    # Multiples of 257 are 8-bit samples saved as 16 bits, which convert back without loss.
    if is_narrow and any((samples[np.isfinite(samples)] % 257).any() for _, samples in _iter_strips(image, dtype)):
        return low, high
    return 0, fitting[0]


def _iter_strips(image: Image.Image, dtype: np.dtype[Any] | None) -> Iterator[tuple[int, NDArray[Any]]]:
    """Yield horizontal strips as (first row, samples), reinterpreting the samples as `dtype` if it is given."""
    rows = max(1, _STRIP_PIXELS // image.width)
    for top in range(0, image.height, rows):
        samples = np.asarray(image.crop((0, top, image.width, min(top + rows, image.height))))
        yield top, samples if dtype is None else samples.view(dtype)
