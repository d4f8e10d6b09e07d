"""Finds out which part of a picture an encoder sees, by pictures that differ only around it.

Most vision models are given the square in the middle, and many only seven eighths of it: half of what a camera shows.
What happens beside that need not cost an encode. A node caches the features of these few pictures like all others, so
each encoder makes them once in a cluster.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeAlias

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from ...protocol.features import Features

Part: TypeAlias = float | None
"""The side of the square in the middle of a picture, over the picture's shorter side; None for the whole picture."""

_SQUARES = 7 / 8, 1.0
PARTS: tuple[Part, ...] = (None, *_SQUARES)
_HEIGHT, _WIDTH = 270, 480
# Scaling mixes pixels: what lies so near to the square may reach into it.
_MARGIN = 4
_SAME_MIN = 0.9999


async def seen_by(encode: Callable[[NDArray[np.uint8]], Awaitable[Features]]) -> Part:
    """The smallest part beside which nothing changes the features that `encode` makes. Raises what `encode` does."""
    usual = (await encode(picture())).array
    for part in _SQUARES:
        made = (await encode(picture(part))).array
        if made.shape == usual.shape and _cosine(usual, made) >= _SAME_MIN:
            return part
    return None


def picture(part: Part = None) -> NDArray[np.uint8]:
    """A picture full of detail; with a `part`, everything beside that is another."""
    rows, columns = np.ogrid[0:_HEIGHT, 0:_WIDTH]
    # Numpy's random numbers may be others in its next release, and then so would be the digests.
    pixels = np.empty((_HEIGHT, _WIDTH, 3), np.uint8)
    pixels[..., 0] = _byte(rows // 9 * 67) + _byte(columns // 7 * 41)
    pixels[..., 1] = _byte(rows * 3) ^ _byte(columns // 5 * 29)
    pixels[..., 2] = _byte(rows // 4) * _byte(columns // 3)
    if part is not None:
        half = _HEIGHT * part / 2 + _MARGIN
        beside = (abs(rows - _HEIGHT / 2) > half) | (abs(columns - _WIDTH / 2) > half)
        return np.where(beside[:, :, None], pixels[::-1, ::-1] // 2 + 127, pixels).astype(np.uint8)
    return pixels


def _byte(values: NDArray[np.int64]) -> NDArray[np.uint8]:
    """The lowest 8 bits, with which sums and products are several times as quick."""
    return values.astype(np.uint8)


def _cosine(a: NDArray[np.float32], b: NDArray[np.float32]) -> float:
    lengths = np.linalg.norm(a, axis=1) * np.linalg.norm(b, axis=1)
    return float(((a * b).sum(1) / np.maximum(lengths, 1e-12)).mean())
