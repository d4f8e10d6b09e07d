"""Moves a key frame's tokens along with the picture, and says which of them are doubtful. Pure.

Streams do not use it: it gains too little (docs/video.md has the figures). It is here for models and scenes where that
may be otherwise, and for whoever can recompute single tokens.

Each patch of the new picture is looked for in the old one, by the least sum of differences within a patch's width
(block matching, as video codecs do it). Its token is what the old tokens have there, mixed by their share.
"""

from __future__ import annotations

from itertools import product
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...protocol.errors import InvalidValue

PATCH = 8
"""Pixels to a side of a patch, in the pictures that `moved` compares."""
_STEP = 2
# A flat patch is found everywhere: it stays where it was unless another place is better by so much.
_STAYS = 0.002


class Moved(NamedTuple):
    """A guess at a frame's features."""

    features: NDArray[np.float32]
    """(tokens, dim); class tokens as they were."""
    residual: NDArray[np.float32]
    """For each patch, the mean difference that is left, from 0 to 1: the greatest belong to the worst tokens."""


def moved(features: NDArray[np.float32], before: NDArray[np.float32], after: NDArray[np.float32]) -> Moved:
    """The `features` of the picture `before`, moved to where `after` has what they show.

    Both are what the encoder sees, in grey from 0 to 1: (PATCH × rows, PATCH × columns) for a grid of rows × columns
    tokens, in that order and behind any class tokens.
    """
    height, width = before.shape
    rows, columns = height // PATCH, width // PATCH
    if before.shape != after.shape or (rows * PATCH, columns * PATCH) != before.shape or rows * columns > len(features):
        raise InvalidValue(f"pictures {before.shape} and {after.shape}: expected {PATCH} pixels a side for each token")
    wide = np.pad(before, PATCH, mode="edge")
    shifts = np.array(sorted(product(range(-PATCH, PATCH + 1, _STEP), repeat=2), key=lambda shift: np.abs(shift).sum()))
    left = np.empty((len(shifts), rows, columns), np.float32)
    for number, (down, across) in enumerate(shifts):
        there = wide[PATCH + down : PATCH + down + height, PATCH + across : PATCH + across + width]
        left[number] = np.abs(there - after).reshape(rows, PATCH, columns, PATCH).mean((1, 3))
    left[1:] += _STAYS
    best = left.argmin(0)
    first = len(features) - rows * columns
    grid = features[first:].reshape(rows, columns, -1)
    places = np.indices((rows, columns)) + np.moveaxis(shifts[best], -1, 0) / PATCH
    tokens = _between(grid, *places)
    return Moved(np.concatenate([features[:first], tokens.reshape(rows * columns, -1)]), left.min(0).ravel())


def _between(grid: NDArray[np.float32], down: NDArray[np.float64], across: NDArray[np.float64]) -> NDArray[np.float32]:
    """What `grid` (rows, columns, dim) has at places between its points, mixed from the four around."""
    rows, columns = grid.shape[:2]
    down, across = np.clip(down, 0, rows - 1), np.clip(across, 0, columns - 1)
    top, left = down.astype(int), across.astype(int)
    bottom, right = np.minimum(top + 1, rows - 1), np.minimum(left + 1, columns - 1)
    y, x = ((place - np.floor(place)).astype(np.float32)[..., None] for place in (down, across))
    upper = grid[top, left] * (1 - x) + grid[top, right] * x
    lower = grid[bottom, left] * (1 - x) + grid[bottom, right] * x
    mixed: NDArray[np.float32] = upper * (1 - y) + lower * y
    return mixed
