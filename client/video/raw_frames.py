"""Frames from a video, camera or directory. They are converted lazily, since many never need to be encoded."""

from __future__ import annotations

from functools import cached_property
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from ..images.snapshot import hash_pixels
from .thumbnails import SAMPLES, make_thumbnail, thumbnail_from_array

if TYPE_CHECKING:
    from .center_crop import CenterCrop
    from .distance import Thumbnail

_DOWNSCALED_SIDE = SAMPLES * 9 // 8  # Leaves about SAMPLES pixels per side after a 7/8 center crop.


class RawFrame(Protocol):
    """A frame that has been read from a source but has no features yet."""

    @property
    def time(self) -> float: ...

    @property
    def file(self) -> str | None:
        """The path of the image file, or None for a video frame."""

    async def thumbnail(self, crop: CenterCrop) -> Thumbnail | None:
        """Return a thumbnail of the given center crop, or None if the frame cannot be compared."""

    def encoder_input(self) -> bytes | NDArray[np.uint8]:
        """Return the frame in the form that is passed to `Client.encode`."""

    def digest(self) -> bytes:
        """Return the digest under which the frame's own features would be cached."""

    def pixels(self) -> NDArray[np.uint8]:
        """Return the upright RGB pixels, with shape (height, width, 3)."""


class VideoFrame:
    """A decoded video frame that is converted to RGB on first access."""

    file = None

    def __init__(self, time: float, frame: Any, small: NDArray[np.uint8]) -> None:
        """Wrap a PyAV `frame`. `small` is a downscaled RGB copy from which thumbnails are made."""
        self.time = time
        self._frame = frame
        self._small = small

    async def thumbnail(self, crop: CenterCrop) -> Thumbnail | None:
        return thumbnail_from_array(self._small, crop, (self._frame.width, self._frame.height))

    def encoder_input(self) -> NDArray[np.uint8]:
        return self.pixels()

    def digest(self) -> bytes:
        return hash_pixels(self.pixels())

    def pixels(self) -> NDArray[np.uint8]:
        return self._pixels

    @cached_property
    def _pixels(self) -> NDArray[np.uint8]:
        """The frame in RGB, deinterlaced and rotated upright."""
        rgb: NDArray[np.uint8] = self._frame.to_ndarray(format="rgb24")
        if self._frame.interlaced_frame:  # The two fields were captured at different times, so keep only one.
            rgb = np.repeat(rgb[::2], 2, axis=0)[: len(rgb)]
        return np.ascontiguousarray(np.rot90(rgb, round(self._frame.rotation / 90)))


def downscale_frame(reformatter: Any, frame: Any) -> NDArray[np.uint8]:
    """Convert a PyAV frame directly from its native pixel format to an RGB array just large enough for thumbnails."""
    scale = _DOWNSCALED_SIDE / min(frame.width, frame.height)
    width, height = (max(1, round(side * scale)) for side in (frame.width, frame.height))
    small = reformatter.reformat(frame, width, height, "rgb24", interpolation="AREA", threads=1)
    array: NDArray[np.uint8] = small.to_ndarray()
    return array


class FileFrame:
    """The contents of a completely written image file."""

    def __init__(self, time: float, file: str, data: bytes) -> None:
        self.time = time
        self.file = file
        self._data = data

    async def thumbnail(self, crop: CenterCrop) -> Thumbnail | None:
        return await make_thumbnail(self._data, crop)

    def encoder_input(self) -> bytes:
        return self._data

    def digest(self) -> bytes:
        return sha256(self._data).digest()

    def pixels(self) -> NDArray[np.uint8]:
        import io

        from PIL import Image, ImageOps

        with Image.open(io.BytesIO(self._data)) as image:
            return np.asarray(ImageOps.exif_transpose(image).convert("RGB"))
