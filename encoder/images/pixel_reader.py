"""Copies rectangles out of a Pillow image for the C kernels."""

from __future__ import annotations

from contextlib import suppress

import numpy as np
import PIL
from PIL import Image

from ..native import kernels
from ..native.layers import Ints

_EXPORTS_ARROW = int(PIL.__version__.partition(".")[0]) >= 12


class PixelReader:
    """Reads an RGB image's own memory if Pillow exports it, which takes one copy instead of three."""

    def __init__(self, image: Image.Image) -> None:
        self._image = image
        self._array: object = None
        has_padded_rows = Image.core.get_alignment() > 1  # type: ignore[attr-defined]
        if _EXPORTS_ARROW and not has_padded_rows and not image.readonly:
            with suppress(ValueError):  # Pillow splits an image of more than 4 megapixels across memory blocks.
                _, self._array = image.__arrow_c_array__()

    def read(self, columns: range, rows: range) -> Ints:
        """Return RGBX pixels (rows, columns)."""
        if self._array is not None:
            return kernels.copy_pixels(self._array, self._image.width, columns, rows)
        part = self._image.crop((columns.start, rows.start, columns.stop, rows.stop))
        return np.frombuffer(part.tobytes("raw", "RGBX"), np.int32).reshape(len(rows), len(columns))
