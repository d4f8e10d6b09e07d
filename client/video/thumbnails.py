"""Makes thumbnails of pictures in any form that a user gives, from a few of their pixels."""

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

from ...common.tasks import aside
from .likeness import SIDE, Thumbnail

if TYPE_CHECKING:
    from PIL.Image import Image as PILImage

    from ..images.snapshot import ImageLike
    from .view import Part

# Each of a thumbnail's values is the mean of 4 × 4 pixels, spread evenly: 0.3 ms at any size. All pixels take 2 ms at
# 720p and hide no more of a camera's noise than matters here.
_STEP = 4
SAMPLES = _STEP * SIDE
_MODES = ("L", "RGB", "RGBA")


async def thumbnail_of(image: ImageLike, part: Part = None) -> Thumbnail | None:
    """The thumbnail of that part of `image` as it is now; None if such pictures cannot be compared.

    That holds for depths and other pictures of more than 8 bits, and for files without Pillow or that it cannot read.
    """
    if isinstance(image, memoryview) and image.ndim != 1:
        image = np.asarray(image)
    if isinstance(image, np.ndarray):
        return of_pixels(image, part)
    if isinstance(image, str | os.PathLike | bytes | bytearray | memoryview):
        return await aside(sys.maxsize, of_file, image, part)
    if (pillow := sys.modules.get("PIL.Image")) is not None and isinstance(image, pillow.Image):
        is_undecoded = getattr(image, "fp", None) is not None
        return await aside(4 * image.width * image.height if is_undecoded else 0, _of_picture, image, image.size, part)
    return None


def of_pixels(pixels: NDArray[Any], part: Part = None, kind: object = None) -> Thumbnail | None:
    """As `thumbnail_of`, of an array. `kind` is that of the picture which it is a smaller copy of."""
    if (
        pixels.dtype != np.uint8
        or pixels.size == 0
        or pixels.ndim < 2
        or pixels.shape[2:] not in ((), (1,), (3,), (4,))
    ):
        return None
    height, width = pixels.shape[:2]
    # Several times as quick as one index for both directions, and as the mean over two axes.
    sampled = pixels[_places(height, width, part)].take(_places(width, height, part), axis=1)
    sums = _summed(_summed(sampled.reshape(SAMPLES, SAMPLES, -1).astype(np.uint16)).swapaxes(0, 1)).swapaxes(0, 1)
    return Thumbnail(sums * np.float32(1 / (255 * _STEP**2)), (kind or pixels.shape, part))


def of_file(image: str | os.PathLike[str] | bytes | bytearray | memoryview, part: Part = None) -> Thumbnail | None:
    """As `thumbnail_of`, of a file or its bytes. Blocks."""
    with suppress(Exception):  # each of Pillow's decoders has its own; the encoder will say what is wrong
        from PIL import Image

        data = Path(image).read_bytes() if isinstance(image, str | os.PathLike) else bytes(image)
        with Image.open(io.BytesIO(data)) as picture:
            size = picture.size
            picture.draft("RGB", (2 * SAMPLES, 2 * SAMPLES))  # a JPEG is decoded at a fraction of its size
            return _of_picture(picture, size, part)
    return None


def _of_picture(picture: PILImage, size: tuple[int, int], part: Part) -> Thumbnail | None:
    if picture.mode.startswith(("I", "F")):  # more than 8 bits
        return None
    scale = 2 * SAMPLES / min(picture.size)
    small = picture.resize([max(1, round(side * scale)) for side in picture.size], resample=0)  # works in every mode
    return of_pixels(np.asarray(small if small.mode in _MODES else small.convert("RGBA")), part, (size, picture.mode))


def _summed(values: NDArray[np.uint16]) -> NDArray[np.uint16]:
    """The sum of each `_STEP` rows."""
    sums = values[::_STEP].copy()
    for start in range(1, _STEP):
        sums += values[start::_STEP]
    return sums


@lru_cache(64)
def _places(length: int, other: int, part: Part) -> NDArray[np.int64]:
    """Which of `length` pixels to look at, in a picture that has `other` in the other direction."""
    seen = length if part is None else part * min(length, other)
    return ((np.arange(SAMPLES) + 0.5) * (seen / SAMPLES) + (length - seen) / 2).astype(np.int64)
