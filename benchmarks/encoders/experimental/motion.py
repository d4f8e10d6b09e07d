"""Motion compensation: warps a key frame's tokens to match a later frame and reports the residual per token.

Streams do not use this because the gain is too small. It may help with other models and
scenes, or where individual tokens can be recomputed.

Block matching, as in video codecs, finds each patch of the new frame in the old one. It minimizes the sum of absolute
differences within one patch width. The old tokens are then interpolated at that position.
"""

from __future__ import annotations

from itertools import product
from typing import NamedTuple

import numpy as np
from edgecache.protocol.errors import InvalidValue
from numpy.typing import NDArray

PATCH = 8
"""The patch size in pixels of the frames passed to `warp_features`."""
_STEP = 2
# A flat patch matches everywhere, so a shift must beat the original position by this margin.
_SHIFT_PENALTY = 0.002


class WarpedFeatures(NamedTuple):
    """A motion-compensated estimate of a frame's features."""

    features: NDArray[np.float32]
    """Shape (tokens, dim). Class tokens are unchanged."""
    residual: NDArray[np.float32]
    """The mean absolute matching error of each patch, from 0 to 1. Higher values indicate less reliable tokens."""


def warp_features(
    features: NDArray[np.float32], before: NDArray[np.float32], after: NDArray[np.float32]
) -> WarpedFeatures:
    """Estimate the features of frame `after` by warping `features`, which belong to frame `before`.

    Both frames show the encoder's input in grayscale from 0 to 1, with shape (PATCH × rows, PATCH × columns). The
    grid's tokens follow any class tokens in row-major order. Raises `InvalidValue` if the shapes do not match.
    """
    height, width = before.shape
    rows, columns = height // PATCH, width // PATCH
    if before.shape != after.shape or (rows * PATCH, columns * PATCH) != before.shape or rows * columns > len(features):
        raise InvalidValue(
            f"frames of shape {before.shape} and {after.shape}: expected {PATCH} pixels per token along each side"
        )
    padded = np.pad(before, PATCH, mode="edge")
    shifts = np.array(sorted(product(range(-PATCH, PATCH + 1, _STEP), repeat=2), key=lambda shift: np.abs(shift).sum()))
    errors = np.empty((len(shifts), rows, columns), np.float32)
    for number, (down, across) in enumerate(shifts):
        shifted = padded[PATCH + down : PATCH + down + height, PATCH + across : PATCH + across + width]
        errors[number] = np.abs(shifted - after).reshape(rows, PATCH, columns, PATCH).mean((1, 3))
    errors[1:] += _SHIFT_PENALTY
    best = errors.argmin(0)
    first = len(features) - rows * columns
    grid = features[first:].reshape(rows, columns, -1)
    indexes = np.indices((rows, columns)) + np.moveaxis(shifts[best], -1, 0) / PATCH
    tokens = _interpolate(grid, *indexes)
    return WarpedFeatures(np.concatenate([features[:first], tokens.reshape(rows * columns, -1)]), errors.min(0).ravel())


def _interpolate(
    grid: NDArray[np.float32], down: NDArray[np.float64], across: NDArray[np.float64]
) -> NDArray[np.float32]:
    """Sample `grid` (rows, columns, dim) at fractional coordinates by bilinear interpolation."""
    rows, columns = grid.shape[:2]
    down, across = np.clip(down, 0, rows - 1), np.clip(across, 0, columns - 1)
    top, left = down.astype(int), across.astype(int)
    bottom, right = np.minimum(top + 1, rows - 1), np.minimum(left + 1, columns - 1)
    y, x = ((index - np.floor(index)).astype(np.float32)[..., None] for index in (down, across))
    upper = grid[top, left] * (1 - x) + grid[top, right] * x
    lower = grid[bottom, left] * (1 - x) + grid[bottom, right] * x
    mixed: NDArray[np.float32] = upper * (1 - y) + lower * y
    return mixed
