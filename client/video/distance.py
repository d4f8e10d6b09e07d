"""A distance between thumbnails that predicts whether most encoders would produce the same features.

The distance is the largest RMS difference of any block, scaled by an absolute threshold or by the scene's contrast.
Contrast matters because a shadow changes the features of an empty floor but not those of a busy street.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

SIDE = 32
_BLOCK = 4
# Multiplying by these weights computes means several times faster than `numpy.mean` does over such short axes.
_MEAN_WEIGHTS = np.full(SIDE * SIDE, 1 / SIDE**2, np.float32)
_BLOCK_WEIGHTS = np.kron(np.eye(SIDE // _BLOCK, dtype=np.float32), np.full(_BLOCK, 1 / _BLOCK, np.float32))
# Calibrated with DINOv2 ViT-S/14 on a static camera and a camera above a road: within distance 1 by either threshold,
# no two frames up to 10 s apart had a cosine distance above 0.02.
_ABSOLUTE_THRESHOLD, _RELATIVE_THRESHOLD = 0.02, 0.25
_CONTRAST_MIN = 0.02
# The thresholds apply at a mean brightness of 0.35 or more. In the dark, the same change yields a smaller difference.
_BRIGHT, _LIGHT_MIN = 0.35, 0.05


@dataclass(frozen=True, slots=True)
class Thumbnail:
    """A downscaled frame with precomputed statistics for change detection."""

    pixels: NDArray[np.float32]
    """Values from 0 to 1, with shape (SIDE, SIDE, channels)."""
    kind: Hashable
    """Identifies the source format, such as its size. Only thumbnails of the same kind are compared."""
    mean: float = field(init=False)
    contrast: float = field(init=False)
    """The standard deviation of its pixels."""
    blocks: NDArray[np.float32] = field(init=False)
    """The mean of each block, (rows of blocks, columns of blocks, channels)."""

    def __post_init__(self) -> None:
        """Precompute the block means, the brightness and the contrast."""
        rows = _BLOCK_WEIGHTS @ self.pixels.reshape(SIDE, -1)
        object.__setattr__(self, "blocks", _BLOCK_WEIGHTS @ rows.reshape(SIDE // _BLOCK, SIDE, -1))
        flat = self.pixels.reshape(SIDE * SIDE, -1)
        means = _MEAN_WEIGHTS @ flat
        deviations = np.sqrt(np.maximum(_MEAN_WEIGHTS @ (flat * flat) - means * means, 0))
        object.__setattr__(self, "mean", float(means.mean()))
        object.__setattr__(self, "contrast", float(deviations.mean()))


class ThumbnailBatch:
    """Thumbnails of one kind, stacked for vectorized comparison."""

    def __init__(self, thumbnails: Sequence[Thumbnail]) -> None:
        """Stack `thumbnails`, which must not be empty."""
        self._thumbnails = thumbnails
        self._blocks = np.stack([thumbnail.blocks for thumbnail in thumbnails])
        self._means = np.array([thumbnail.mean for thumbnail in thumbnails])
        self._contrasts = np.array([thumbnail.contrast for thumbnail in thumbnails])

    def distances(self, thumbnail: Thumbnail, cutoff: float = math.inf) -> NDArray[np.float64]:
        """Return the distance from `thumbnail` to each stored thumbnail. Most encoders see no change up to 1.

        Distances above `cutoff` may be lower bounds. They come from the block means, which never differ more than the
        pixels do, so the per-pixel comparison can be skipped.
        """
        light = np.clip((self._means + thumbnail.mean) / (2 * _BRIGHT), _LIGHT_MIN, 1)
        contrast = (self._contrasts + thumbnail.contrast) / 2 + _CONTRAST_MIN * light
        threshold = np.maximum(_ABSOLUTE_THRESHOLD * light, _RELATIVE_THRESHOLD * contrast)
        difference = self._blocks - thumbnail.blocks
        squares = np.einsum("krcx,krcx->krc", difference, difference).max((1, 2)) / difference.shape[-1]
        distances: NDArray[np.float64] = np.sqrt(squares) / threshold
        if len(near := np.flatnonzero(distances <= cutoff)):
            difference = np.stack([self._thumbnails[index].pixels for index in near.tolist()]) - thumbnail.pixels
            difference = difference.reshape(len(near), SIDE // _BLOCK, _BLOCK, SIDE // _BLOCK, -1)
            squares = np.einsum("krpcq,krpcq->krc", difference, difference).max((1, 2)) / (
                _BLOCK * difference.shape[-1]
            )
            distances[near] = np.sqrt(squares) / threshold[near]
        return distances
