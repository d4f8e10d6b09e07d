"""Tracked bounding boxes and tiles, each of which is treated as a separate stream."""

from __future__ import annotations

import math
import sys
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

import numpy as np

from ....common.bounded_dict import BoundedDict
from ....protocol.errors import InvalidValue
from .thumbnails import make_thumbnail

if TYPE_CHECKING:
    from ....protocol.features import Features
    from ...images.snapshot import ImageLike
    from .distance import Thumbnail
    from .policy import ReuseStats

Box: TypeAlias = tuple[int, int, int, int]
"""Left, top, right and bottom, in pixels."""

# A detector's box jitters by a few percent, which would make every crop a different image.
_IOU_MIN = 0.85
_BOXES_MAX = 8
TILES_MAX = 8


class FrameEncoder(Protocol):
    """The part of `Stream` that a region uses."""

    @property
    def stats(self) -> ReuseStats: ...

    async def encode(self, image: ImageLike) -> Features: ...


class Region:
    """A bounding box that is tracked across the frames of a stream. Create one with `Stream.region`."""

    def __init__(self, stream: FrameEncoder) -> None:
        self.box: Box | None = None
        """The box used for the last frame. This is an earlier box if the requested one was nearly identical."""
        self._stream = stream
        # Recent boxes, least recently used first, and what their surroundings looked like at first.
        self._boxes: BoundedDict[Box, Thumbnail | None] = BoundedDict(_BOXES_MAX)

    @property
    def stats(self) -> ReuseStats:
        """The reuse statistics of this region."""
        return self._stream.stats

    async def encode(self, image: ImageLike, box: tuple[float, float, float, float]) -> Features:
        """Crop an array or Pillow image to `box` (left, top, right, bottom) and return the features of the crop.

        Features are reused as in `Stream.encode`. Raises `InvalidValue` if the box lies outside the image.
        """
        requested = _clip_box(box, *_image_size(image))
        crop = max(self._boxes, key=lambda earlier: intersection_over_union(earlier, requested), default=requested)
        if crop != requested and not await self._can_substitute(image, crop, requested):
            if intersection_over_union(crop, requested) >= _IOU_MIN:
                del self._boxes[crop]
            crop = requested
        self._boxes[crop] = self._boxes.pop(crop, None) or await _view_surroundings(image, crop)
        self.box = crop
        return await self._stream.encode(_crop(image, crop))

    async def _can_substitute(self, image: ImageLike, earlier: Box, requested: Box) -> bool:
        """Return whether two boxes differ only by jitter. A box may also have grown because something appeared."""
        width, height = _image_size(image)
        if intersection_over_union(earlier, requested) < _IOU_MIN or earlier[2] > width or earlier[3] > height:
            return False
        before, now = self._boxes[earlier], await _view_surroundings(image, earlier)
        return before is not None and now is not None and math.isfinite(now.distance(before))


async def _view_surroundings(image: ImageLike, box: Box) -> Thumbnail | None:
    """Return a thumbnail that covers every box for which `box` could be substituted."""
    left, top, right, bottom = box
    across, down = ((1 / _IOU_MIN - 1) * side for side in (right - left, bottom - top))
    around = _clip_box((left - across, top - down, right + across, bottom + down), *_image_size(image))
    return await make_thumbnail(_crop(image, around))


def _crop(image: Any, box: Box) -> ImageLike:
    left, top, right, bottom = box
    return image[top:bottom, left:right] if isinstance(image, np.ndarray) else image.crop(box)


def intersection_over_union(one: Box, other: Box) -> float:
    """Return the area that two boxes share, divided by the area of their union."""
    width = min(one[2], other[2]) - max(one[0], other[0])
    height = min(one[3], other[3]) - max(one[1], other[1])
    intersection = max(width, 0) * max(height, 0)
    return intersection / (_area(one) + _area(other) - intersection)


def split_into_tiles(image: ImageLike, across: int) -> list[Box]:
    """Return the boxes of an `across` × `across` grid over `image`, in row-major order."""
    if across not in range(1, TILES_MAX + 1):
        raise InvalidValue(f"across {across!a:.80}: expected an integer from 1 to {TILES_MAX}")
    width, height = _image_size(image)
    edges = [(index * width // across, index * height // across) for index in range(across + 1)]
    return [
        (edges[column][0], edges[row][1], edges[column + 1][0], edges[row + 1][1])
        for row in range(across)
        for column in range(across)
    ]


def _area(box: Box) -> int:
    return (box[2] - box[0]) * (box[3] - box[1])


def _clip_box(box: tuple[float, float, float, float], width: int, height: int) -> Box:
    """Round `box` to whole pixels and clip it to the image. Raises `InvalidValue` if it is malformed or empty."""
    try:
        left, top, right, bottom = (round(side) for side in box)
    except (TypeError, ValueError, OverflowError):
        raise InvalidValue(f"box {box!a:.80}: expected left, top, right and bottom in pixels") from None
    inside = max(left, 0), max(top, 0), min(right, width), min(bottom, height)
    if inside[0] >= inside[2] or inside[1] >= inside[3]:
        raise InvalidValue(f"box {box!a:.80}: does not overlap the image of {width} × {height} pixels")
    return inside


def _image_size(image: ImageLike) -> tuple[int, int]:
    """Return the width and height of an array or Pillow image. Raises `InvalidValue` for other types."""
    if isinstance(image, np.ndarray) and image.ndim >= 2:
        return image.shape[1], image.shape[0]
    pillow = sys.modules.get("PIL.Image")
    if pillow is not None and isinstance(image, pillow.Image):
        return image.width, image.height
    raise InvalidValue(f"cannot crop {type(image).__name__}: expected an array or a Pillow image")
