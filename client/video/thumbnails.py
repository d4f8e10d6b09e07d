"""Makes thumbnails from any supported image type by sampling a sparse grid of pixels."""

from __future__ import annotations

import io
import os
import sys
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from ...common.tasks import offload_if_large
from .distance import SIDE, Thumbnail

if TYPE_CHECKING:
    from PIL.Image import Image as PILImage

    from ..images.snapshot import ImageLike
    from .center_crop import CenterCrop

# Each thumbnail value averages 4 × 4 evenly spaced pixels, which takes 0.3 ms at any resolution. Averaging all pixels
# takes 2 ms at 720p, and the additional noise reduction does not matter here.
_STEP = 4
SAMPLES = _STEP * SIDE
_MODES = ("L", "RGB", "RGBA")


async def make_thumbnail(image: ImageLike, crop: CenterCrop = None) -> Thumbnail | None:
    """Return a thumbnail of the given center crop of `image`, or None if the image cannot be compared.

    Images of more than 8 bits, such as depth maps, cannot be compared. Neither can files if Pillow is missing or cannot
    read them.
    """
    if isinstance(image, memoryview) and image.ndim != 1:
        image = np.asarray(image)
    if isinstance(image, np.ndarray):
        return thumbnail_from_array(image, crop)
    if isinstance(image, str | os.PathLike | bytes | bytearray | memoryview):
        return await offload_if_large(sys.maxsize, thumbnail_from_file, image, crop)
    if (pillow := sys.modules.get("PIL.Image")) is not None and isinstance(image, pillow.Image):
        is_undecoded = getattr(image, "fp", None) is not None
        return await offload_if_large(
            4 * image.width * image.height if is_undecoded else 0, _thumbnail_from_pillow, image, image.size, crop
        )
    return None


def thumbnail_from_array(pixels: NDArray[Any], crop: CenterCrop = None, kind: object = None) -> Thumbnail | None:
    """Return a thumbnail of a uint8 image array, or None if its type or shape is unsupported.

    If `pixels` is a downscaled copy, `kind` identifies the format of the original.
    """
    if (
        pixels.dtype != np.uint8
        or pixels.size == 0
        or pixels.ndim < 2
        or pixels.shape[2:] not in ((), (1,), (3,), (4,))
    ):
        return None
    height, width = pixels.shape[:2]
    # Several times faster than indexing both axes at once and taking the mean over two axes.
    sampled = pixels[_sample_indices(height, width, crop)].take(_sample_indices(width, height, crop), axis=1)
    sums = _sum_rows(_sum_rows(sampled.reshape(SAMPLES, SAMPLES, -1).astype(np.uint16)).swapaxes(0, 1)).swapaxes(0, 1)
    return Thumbnail(sums * np.float32(1 / (255 * _STEP**2)), (kind or pixels.shape, crop))


def thumbnail_from_file(
    image: str | os.PathLike[str] | bytes | bytearray | memoryview, crop: CenterCrop = None
) -> Thumbnail | None:
    """Return a thumbnail of an image file or its contents, or None if decoding fails. This call blocks."""
    with suppress(Exception):  # Each Pillow decoder raises different errors. The encoder will report the problem.
        from PIL import Image

        data = Path(image).read_bytes() if isinstance(image, str | os.PathLike) else bytes(image)
        with Image.open(io.BytesIO(data)) as decoded:
            size = decoded.size
            decoded.draft("RGB", (2 * SAMPLES, 2 * SAMPLES))  # Decode a JPEG at reduced resolution.
            return _thumbnail_from_pillow(decoded, size, crop)
    return None


def _thumbnail_from_pillow(image: PILImage, size: tuple[int, int], crop: CenterCrop) -> Thumbnail | None:
    """Return a thumbnail of a Pillow image whose original size is `size`, or None if it has more than 8 bits."""
    if image.mode.startswith(("I", "F")):  # more than 8 bits
        return None
    scale = 2 * SAMPLES / min(image.size)
    # Nearest-neighbor resampling works in every mode.
    small = image.resize([max(1, round(side * scale)) for side in image.size], resample=0)
    return thumbnail_from_array(
        np.asarray(small if small.mode in _MODES else small.convert("RGBA")), crop, (size, image.mode)
    )


def _sum_rows(values: NDArray[np.uint16]) -> NDArray[np.uint16]:
    """Return the sum of each group of `_STEP` consecutive rows."""
    sums = values[::_STEP].copy()
    for start in range(1, _STEP):
        sums += values[start::_STEP]
    return sums


@lru_cache(64)
def _sample_indices(length: int, other_length: int, crop: CenterCrop) -> NDArray[np.int64]:
    """Return `SAMPLES` evenly spaced indices within the crop, along an image axis of `length` pixels."""
    extent = length if crop is None else crop * min(length, other_length)
    return ((np.arange(SAMPLES) + 0.5) * (extent / SAMPLES) + (length - extent) / 2).astype(np.int64)
