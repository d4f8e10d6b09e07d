"""Parts of a stream's frames, each a stream of its own: boxes that a detector follows, and tiles."""

from __future__ import annotations

import sys
from collections import deque
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

import numpy as np

from ...protocol.errors import InvalidValue

if TYPE_CHECKING:
    from ...protocol.features import Features
    from ..images.snapshot import ImageLike
    from .reuse import ReuseStats

Box: TypeAlias = tuple[int, int, int, int]
"""Left, top, right and bottom, in pixels."""

# A detector's box trembles by a few per cent, and then each crop would be another picture.
_SAME_MIN = 0.85
_BOXES_MAX = 8
TILES_MAX = 8


class FrameEncoder(Protocol):
    """The part of `Stream` that a region uses."""

    @property
    def stats(self) -> ReuseStats: ...

    async def encode(self, image: ImageLike) -> Features: ...


class Region:
    """What is in one box of a stream's frames. Made by `Stream.region`."""

    def __init__(self, stream: FrameEncoder) -> None:
        self.box: Box | None = None
        """What was cut out of the last frame: an earlier box, if the given one covers almost the same."""
        self._stream = stream
        self._boxes: deque[Box] = deque(maxlen=_BOXES_MAX)

    @property
    def stats(self) -> ReuseStats:
        """As `Stream.stats`, of this region."""
        return self._stream.stats

    async def encode(self, image: ImageLike, box: tuple[float, float, float, float]) -> Features:
        """The features of what `box` (left, top, right, bottom) has of `image`, an array or a Pillow picture.

        As `Stream.encode`. InvalidValue if there is nothing of `image` in it.
        """
        width, height = _size(image)
        cut = given = _within(box, width, height)
        earlier = max(self._boxes, key=lambda held: overlap(held, given), default=given)
        if overlap(earlier, given) >= _SAME_MIN and earlier == _within(earlier, width, height):
            cut = earlier
        if cut in self._boxes:
            self._boxes.remove(cut)  # the one that was used last goes last
        self._boxes.append(cut)
        self.box = cut
        left, top, right, bottom = cut
        part: Any = image
        return await self._stream.encode(
            part[top:bottom, left:right] if isinstance(image, np.ndarray) else part.crop(cut)
        )


def overlap(one: Box, other: Box) -> float:
    """What two boxes have in common, over what they cover together."""
    across = min(one[2], other[2]) - max(one[0], other[0])
    down = min(one[3], other[3]) - max(one[1], other[1])
    common = max(across, 0) * max(down, 0)
    return common / (_area(one) + _area(other) - common)


def tiles(image: ImageLike, across: int) -> list[Box]:
    """`image` in `across` × `across` boxes, row by row."""
    if across not in range(1, TILES_MAX + 1):
        raise InvalidValue(f"across {across!a:.80}: expected a whole number from 1 to {TILES_MAX}")
    width, height = _size(image)
    places = [(number * width // across, number * height // across) for number in range(across + 1)]
    return [
        (places[column][0], places[row][1], places[column + 1][0], places[row + 1][1])
        for row in range(across)
        for column in range(across)
    ]


def _area(box: Box) -> int:
    return (box[2] - box[0]) * (box[3] - box[1])


def _within(box: tuple[float, float, float, float], width: int, height: int) -> Box:
    """`box` in whole pixels, without what lies outside the picture."""
    try:
        left, top, right, bottom = (round(side) for side in box)
    except (TypeError, ValueError, OverflowError):
        raise InvalidValue(f"box {box!a:.80}: expected left, top, right and bottom in pixels") from None
    inside = max(left, 0), max(top, 0), min(right, width), min(bottom, height)
    if inside[0] >= inside[2] or inside[1] >= inside[3]:
        raise InvalidValue(f"box {box!a:.80}: nothing of a picture of {width} × {height} pixels is in it")
    return inside


def _size(image: ImageLike) -> tuple[int, int]:
    if isinstance(image, np.ndarray) and image.ndim >= 2:
        return image.shape[1], image.shape[0]
    pillow = sys.modules.get("PIL.Image")
    if pillow is not None and isinstance(image, pillow.Image):
        return image.width, image.height
    raise InvalidValue(f"a region of {type(image).__name__}: expected an array or a Pillow picture")
