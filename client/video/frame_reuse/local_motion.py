"""Discounts the part of a difference between two thumbnails that a slight shift or a change of light explains.

A person who sits still or a swaying branch changes cells as much as a new object does. Unlike a new object or a new
digit, they only displace what was already there. The Lucas-Kanade method fits a displacement and a
brightness offset to each window of cells. Because the fit is linear, it follows displacements of only about a cell.
"""

from __future__ import annotations

import functools

import numpy as np
from numpy.typing import NDArray

# A window must be larger than a digit, so that the unchanged label around the digit holds the fit in place.
_RADIUS, _STRIDE = 8, 4
_GRADIENT_VARIANCE_MIN = 2  # Keeps the displacement of a blank wall at zero.
_EXPLAINED_MIN = 0.2  # A fit that explains less of the squared difference is ignored.
# Bodies are not rigid, so the fit leaves a residual. It may be this many times the RMS change that motion explains,
_MOTION_FACTOR = 3
# but no more than this many times the mean residual of a wider window. A swinging sign is rigid and leaves little, so
# a changed digit on it usually stands out.
_RESIDUAL_FACTOR, _WIDE_RADIUS = 5, 14
# When the camera itself moves, so does every label, and the fit then hid 4% of changed digits. It has moved if this
# share of all windows has, or in a plain scene, this share of those with sharp edges.
_MOVING_SHARE_MAX, _MOVING_EDGES_MAX = 0.6, 0.85
# As fractions of the frame's brightness: the RMS change of a moving window, the most that is too faint to hide a digit,
# and the RMS gradient of a window with sharp edges.
_MOVING, _FAINT, _SHARP = 0.004, 0.025, 0.08

_Grid = NDArray[np.float32]


def discount_motion(one: NDArray[np.uint8], other: NDArray[np.uint8]) -> _Grid:
    """Return how many levels of each cell's change are unexplained: (channels, side, side) twice -> (side, side)."""
    side = one.shape[-1]
    change = np.subtract(one, other, dtype=np.float32)
    down, across = np.gradient(np.add(one, other, dtype=np.float32) / 2, axis=(1, 2))
    terms = [np.asarray(term, np.float32) for term in (change, across, down)]
    means = [_average(term) for term in terms]

    def covariance(first: int, second: int) -> _Grid:
        products = _average(np.einsum("cyx,cyx->yx", terms[first], terms[second]))
        return np.asarray((products - (means[first] * means[second]).sum(0)) / len(one))

    # In each window, solve change = shift_x * across + shift_y * down + offset by least squares.
    cc, cx, cy, xy = covariance(0, 0), covariance(0, 1), covariance(0, 2), covariance(1, 2)
    xx, yy = covariance(1, 1) + _GRADIENT_VARIANCE_MIN, covariance(2, 2) + _GRADIENT_VARIANCE_MIN
    determinant = xx * yy - xy * xy
    shift_x, shift_y = (yy * cx - xy * cy) / determinant, (xx * cy - xy * cx) / determinant
    offset = means[0] - shift_x * means[1] - shift_y * means[2]
    by_motion, by_light = np.maximum(shift_x * cx + shift_y * cy, 0), np.square(means[0]).mean(0)
    explained = (by_motion + by_light) / (cc + by_light + 1e-3)

    levels: _Grid = np.abs(change).max(0)
    brightness, motion = float(one.mean()), np.sqrt(by_motion)
    is_moving = motion > _MOVING * brightness
    is_sharp = xx + yy - 2 * _GRADIENT_VARIANCE_MIN > (_SHARP * brightness) ** 2
    if is_moving.mean() > _MOVING_SHARE_MAX:
        return levels
    is_explained = _interpolate(explained, side) > _EXPLAINED_MIN
    if is_moving[is_sharp].sum() > _MOVING_EDGES_MAX * is_sharp.sum():
        is_explained &= _interpolate(motion, side) < _FAINT * brightness

    predicted = _interpolate(shift_x, side) * across + _interpolate(shift_y, side) * down + _interpolate(offset, side)
    residual = np.abs(change - predicted).max(0)
    allowed = np.minimum(_MOTION_FACTOR * motion, _RESIDUAL_FACTOR * _average(residual, _WIDE_RADIUS))
    return np.where(is_explained, np.clip(residual - _interpolate(allowed, side), 0, levels), levels)


def _average(cells: _Grid, radius: int = _RADIUS) -> _Grid:
    """Return the mean of each triangular window: (..., side, side) -> (..., windows, windows)."""
    weights, _ = _build_weights(cells.shape[-1], radius)
    return weights @ cells @ weights.T


def _interpolate(windows: NDArray[np.floating], side: int) -> _Grid:
    """Interpolate linearly between the centers of the windows: (..., windows, windows) -> (..., side, side)."""
    _, weights = _build_weights(side, _STRIDE)
    return np.asarray(weights @ windows @ weights.T, np.float32)


@functools.cache
def _build_weights(side: int, radius: int) -> tuple[_Grid, _Grid]:
    """Return the weights of the cells in each window, and of the windows at each cell, along one axis."""
    centers = np.arange((_STRIDE - 1) / 2, side, _STRIDE)
    weights = np.maximum(0, radius - np.abs(centers[:, None] - np.arange(side))).astype(np.float32)
    return weights / weights.sum(1, keepdims=True), (weights / weights.sum(0)).T
