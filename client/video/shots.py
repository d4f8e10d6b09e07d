"""Pictures out of a film, a camera or a folder, before it is known whether they have to be encoded."""

from __future__ import annotations

from functools import cached_property
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from ..images.snapshot import digest_of_pixels
from .thumbnails import SAMPLES, of_pixels, thumbnail_of

if TYPE_CHECKING:
    from .likeness import Thumbnail
    from .view import Part

_SMALL = SAMPLES * 9 // 8  # so that seven eighths still have that many pixels


class Shot(Protocol):
    """One picture, as far as it had to be decoded."""

    @property
    def time(self) -> float: ...

    @property
    def file(self) -> str | None:
        """The picture's file, if it has one of its own."""

    async def thumbnail(self, part: Part) -> Thumbnail | None: ...

    def given(self) -> bytes | NDArray[np.uint8]:
        """What the client encodes."""

    def digest(self) -> bytes:
        """What the client knows that by."""

    def pixels(self) -> NDArray[np.uint8]:
        """(height, width, 3), upright."""


class Decoded:
    """A frame of a film or a camera. Its colours are computed when they are asked for."""

    file = None

    def __init__(self, time: float, frame: Any, small: NDArray[np.uint8]) -> None:
        """`small` is a smaller copy of the frame of PyAV."""
        self.time = time
        self._frame = frame
        self._small = small

    async def thumbnail(self, part: Part) -> Thumbnail | None:
        return of_pixels(self._small, part, (self._frame.width, self._frame.height))

    def given(self) -> NDArray[np.uint8]:
        return self.pixels()

    def digest(self) -> bytes:
        return digest_of_pixels(self.pixels())

    def pixels(self) -> NDArray[np.uint8]:
        return self._pixels

    @cached_property
    def _pixels(self) -> NDArray[np.uint8]:
        rgb: NDArray[np.uint8] = self._frame.to_ndarray(format="rgb24")
        if self._frame.interlaced_frame:  # every second line is of another moment
            rgb = np.repeat(rgb[::2], 2, axis=0)[: len(rgb)]
        return np.ascontiguousarray(np.rot90(rgb, round(self._frame.rotation / 90)))


def small_copy(reformatter: Any, frame: Any) -> NDArray[np.uint8]:
    """What a thumbnail needs of a frame of PyAV, straight from the decoder's colours."""
    scale = _SMALL / min(frame.width, frame.height)
    width, height = (max(1, round(side * scale)) for side in (frame.width, frame.height))
    small = reformatter.reformat(frame, width, height, "rgb24", interpolation="AREA", threads=1)
    array: NDArray[np.uint8] = small.to_ndarray()
    return array


class Photograph:
    """A picture's file, as it was when it was complete."""

    def __init__(self, time: float, file: str, data: bytes) -> None:
        self.time = time
        self.file = file
        self._data = data

    async def thumbnail(self, part: Part) -> Thumbnail | None:
        return await thumbnail_of(self._data, part)

    def given(self) -> bytes:
        return self._data

    def digest(self) -> bytes:
        return sha256(self._data).digest()

    def pixels(self) -> NDArray[np.uint8]:
        import io

        from PIL import Image, ImageOps

        with Image.open(io.BytesIO(self._data)) as picture:
            return np.asarray(ImageOps.exif_transpose(picture).convert("RGB"))
