"""Turns a stored video frame into the picture that a player would show."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

# Recorders use at most about 3. A larger ratio is corrupt metadata, which could demand a huge frame.
_PIXEL_ASPECT_MAX = 4


@dataclass(frozen=True, slots=True)
class Geometry:
    """A frame's size in square pixels, and the transposition and flips that then make it upright."""

    width: int
    height: int
    is_transposed: bool = False
    flips_rows: bool = False
    flips_columns: bool = False

    @classmethod
    def from_frame(cls, frame: Any, pixel_aspect: float) -> Geometry:
        """Read the geometry of a PyAV frame whose pixels are `pixel_aspect` times as wide as they are high."""
        if not 1 / _PIXEL_ASPECT_MAX <= pixel_aspect <= _PIXEL_ASPECT_MAX:
            pixel_aspect = 1
        size = max(1, round(frame.width * pixel_aspect)), frame.height
        a, b, c, d = _read_display_matrix(frame)
        return cls(*size, True, b < 0, c < 0) if abs(b) > abs(a) else cls(*size, False, d < 0, a < 0)

    @property
    def upright_size(self) -> tuple[int, int]:
        return (self.height, self.width) if self.is_transposed else (self.width, self.height)

    def orient(self, pixels: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """Return `pixels`, of shape (height, width, 3), upright and contiguous."""
        if self.is_transposed:
            pixels = pixels.swapaxes(0, 1)
        return np.ascontiguousarray(pixels[:: -1 if self.flips_rows else 1, :: -1 if self.flips_columns else 1])


def _read_display_matrix(frame: Any) -> tuple[int, ...]:
    """Return (a, b, c, d), such that the stored pixel (x, y) is displayed at (ax + cy, bx + dy)."""
    try:
        return struct.unpack_from("=2i4x2i", bytes(frame.side_data["DISPLAYMATRIX"]))
    except (KeyError, ValueError):  # PyAV 17 raises ValueError if the frame has side data of a type it does not know.
        return ((1, 0, 0, 1), (0, -1, 1, 0), (-1, 0, 0, -1), (0, 1, -1, 0))[round(frame.rotation / 90) % 4]
