"""Compares thumbnails. A local change rules out reuse, and any other difference gets a distance.

A small object barely moves the mean cosine of a frame's tokens, so no threshold learned from cosines can protect it.
It is detected in the pixels instead, as a cell that changed much more than the rest of the frame, in a way that slight
motion does not explain (`local_motion.py`).
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from .local_motion import discount_motion

# With 64 cells per side, a changed digit 2.5% of the frame high is no stronger than compression noise.
SIDE = 128
_BLOCK = 8
# Multiplying by these weights computes means several times faster than `numpy.mean` does over such short axes.
_BLOCK_WEIGHTS = np.kron(np.eye(SIDE // _BLOCK, dtype=np.float32), np.full(_BLOCK, 1 / _BLOCK, np.float32))

# A small object touches at most four blocks, so the block with the sixth largest change shows the noise.
_NOISE_RANK, _NOISE_FACTOR = 6, 1.5
# How many of 255 levels a cell may change beyond the noise, and at most in the dark and in daylight. Each of 700
# figures 5% of the frame high changed some cell by more than 20.
_TOLERANCE_MIN, _TOLERANCE_DARK, _TOLERANCE_MAX = 3, 8, 20
_DAYLIGHT = 60

# Encoders react more to texture than to brightness, and more on a blank wall than on a bookshelf. This weighting
# predicted both presets' cosines better than the plain, the absolute or the worst block's difference.
_BRIGHTNESS_DISCOUNT, _VARIANCE_MIN = 0.9, 25
_UNIT = 0.4  # Puts the noise of heavily compressed video just below a distance of 1.


@dataclass(frozen=True, eq=False)
class Thumbnail:
    """A frame averaged over a grid of cells."""

    pixels: NDArray[np.uint8]
    """(channels, SIDE, SIDE)"""
    kind: Hashable
    """Identifies the source format, such as its size. Only thumbnails of the same kind are compared."""

    @cached_property
    def blocks(self) -> NDArray[np.float32]:
        """The mean of each block: (channels, rows, columns)."""
        return _block_means(self.pixels.astype(np.float32))

    @cached_property
    def _variances(self) -> NDArray[np.float32]:
        squares = _block_means(np.square(self.pixels, dtype=np.float32))
        return np.asarray((squares - self.blocks**2).mean(0) + _VARIANCE_MIN)

    @cached_property
    def _tolerance_max(self) -> float:
        return max(_TOLERANCE_DARK, _TOLERANCE_MAX * min(1.0, float(self.blocks[:3].mean()) / _DAYLIGHT))

    def distance(self, other: Thumbnail) -> float:
        """Return the RMS difference relative to the local contrast, or infinity if there is a local change."""
        if self.kind != other.kind or self.pixels.shape != other.pixels.shape:
            return math.inf
        return float(self.distances([other])[0])

    def distances(
        self,
        others: Sequence[Thumbnail],
        candidates: int | None = None,
        motion_candidates: int = 16,
        *,
        ignore_small_changes: bool = False,
    ) -> NDArray[np.float64]:
        """Return the distance to each of `others`, which must have this thumbnail's kind and shape.

        If `candidates` is given, only that many with the closest block means are compared. The rest get infinity.
        Slight motion is discounted for only the closest `motion_candidates`, because that costs several comparisons.
        With `ignore_small_changes`, a local change adds to the distance like any other instead of making it infinite.
        """
        distances = np.full(len(others), math.inf)
        if others:
            coarse = np.abs(np.stack([other.blocks for other in others]) - self.blocks).reshape(len(others), -1)
            # Neither light nor motion may change the mean of a block by more than noise may change a cell.
            near = np.flatnonzero(coarse.max(1) <= (math.inf if ignore_small_changes else self._tolerance_max))
            for rank, index in enumerate(near[coarse[near].sum(1).argsort(kind="stable")][:candidates].tolist()):
                other, allow_motion = others[index], rank < motion_candidates
                change = np.maximum(self.pixels, other.pixels) - np.minimum(self.pixels, other.pixels)
                if ignore_small_changes or not self._has_local_change(other, change, allow_motion=allow_motion):
                    distances[index] = self._measure_distance(other, change)
        return distances

    def _has_local_change(self, other: Thumbnail, change: NDArray[np.uint8], *, allow_motion: bool) -> bool:
        peak, noise = _measure_peak_and_noise(change.max(0))
        if not noise:  # A screen has none, so the faintest change on it is real.
            return peak > 0
        if allow_motion and not self._is_tolerable(peak, noise):
            peak, noise = _measure_peak_and_noise(discount_motion(self.pixels, other.pixels))
        return not self._is_tolerable(peak, noise)

    def _measure_distance(self, other: Thumbnail, change: NDArray[np.uint8]) -> float:
        energy = _block_means(np.square(change, dtype=np.float32))
        energy -= _BRIGHTNESS_DISCOUNT * (self.blocks - other.blocks) ** 2
        return math.sqrt((energy / self._variances).mean()) / _UNIT

    def _is_tolerable(self, peak: float, noise: float) -> bool:
        return peak <= min(self._tolerance_max, _TOLERANCE_MIN + _NOISE_FACTOR * noise)


def _measure_peak_and_noise(change: NDArray[np.uint8] | NDArray[np.float32]) -> tuple[float, float]:
    """Return the largest change of any cell, and the largest that remains without the most changed blocks."""
    peaks = np.sort(change.reshape(-1, _BLOCK, SIDE).max(1).reshape(-1, _BLOCK).max(1))
    return float(peaks[-1]), float(peaks[-_NOISE_RANK])


def _block_means(cells: NDArray[np.float32]) -> NDArray[np.float32]:
    return _BLOCK_WEIGHTS @ cells @ _BLOCK_WEIGHTS.T
