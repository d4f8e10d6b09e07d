"""Reads binary PPM and PGM files whose white level is not 255, as raw converters and depth cameras write them.

Pillow scales most of these pixel by pixel in Python, and reduces color to 8 bits before it could be stretched.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import numpy as np
from PIL import Image

from .levels import convert_to_gray

if TYPE_CHECKING:
    from PIL.ImageFile import ImageFile


def read_scaled_netpbm(image: ImageFile, data: bytes) -> Image.Image | None:
    """Return the RGB pixels of the unloaded `image`, or None if it is not such a file. All colors share one range."""
    if image.format != "PPM" or image.tile[0][0] != "ppm":
        return None
    _, _, offset, arguments = image.tile[0]
    white = cast("tuple[str, int]", arguments)[-1]
    dtype = np.dtype(">u2" if white > 255 else "u1")
    count = image.height * image.width * len(image.getbands())
    if len(data) < offset + count * dtype.itemsize:
        raise ValueError("image file is truncated")
    samples = np.frombuffer(data, dtype, count, offset).reshape(image.height, -1)  # (height, width × bands)
    top = np.iinfo(dtype).max
    levels = (np.arange(top + 1) / white * top).round().clip(max=top).astype(dtype.newbyteorder("="))
    scaled = Image.fromarray(levels[samples])
    if white > 255:
        scaled.format = image.format
        scaled = convert_to_gray(scaled)
    if image.mode == "RGB":
        return Image.frombytes("RGB", image.size, scaled.tobytes())
    return scaled.convert("RGB")
