"""Says how far apart two pictures are, to most encoders, by thumbnails of them. Pure.

The largest difference of a block counts, as it is and over the contrast of the scene, since a shadow on an empty floor
changes what the same shadow in a busy street does not.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

SIDE = 32
_BLOCK = 4
# Products with these are means, several times as quick as numpy's own over these short axes.
_EACH = np.full(SIDE * SIDE, 1 / SIDE**2, np.float32)
_OF_BLOCKS = np.kron(np.eye(SIDE // _BLOCK, dtype=np.float32), np.full(_BLOCK, 1 / _BLOCK, np.float32))
# At distance 1 of either kind no two frames, up to 10 s apart, of a static camera and of one above a road were further
# than .02 in cosine from each other, by a DINOv2 ViT-S/14.
_DIFFERENCE, _OVER_CONTRAST = 0.02, 0.25
_CONTRAST_MIN = 0.02
# Of a mean brightness of .35 and more, that is. In the dark the same change is a smaller difference.
_BRIGHT, _LIGHT_MIN = 0.35, 0.05


@dataclass(frozen=True, slots=True)
class Thumbnail:
    """A picture as the rule sees it."""

    pixels: NDArray[np.float32]
    """(SIDE, SIDE, channels), from 0 to 1."""
    kind: Hashable
    """Pictures of another kind, such as of another size, are never taken for the same."""
    mean: float = field(init=False)
    contrast: float = field(init=False)
    """The standard deviation of its pixels."""
    blocks: NDArray[np.float32] = field(init=False)
    """The mean of each block, (rows of blocks, columns of blocks, channels)."""

    def __post_init__(self) -> None:
        rows = _OF_BLOCKS @ self.pixels.reshape(SIDE, -1)
        object.__setattr__(self, "blocks", _OF_BLOCKS @ rows.reshape(SIDE // _BLOCK, SIDE, -1))
        flat = self.pixels.reshape(SIDE * SIDE, -1)
        means = _EACH @ flat
        deviations = np.sqrt(np.maximum(_EACH @ (flat * flat) - means * means, 0))
        object.__setattr__(self, "mean", float(means.mean()))
        object.__setattr__(self, "contrast", float(deviations.mean()))


class Gallery:
    """Thumbnails of one kind, laid out so that another is compared with all at once."""

    def __init__(self, thumbnails: Sequence[Thumbnail]) -> None:
        """At least one."""
        self._thumbnails = thumbnails
        self._blocks = np.stack([thumbnail.blocks for thumbnail in thumbnails])
        self._means = np.array([thumbnail.mean for thumbnail in thumbnails])
        self._contrasts = np.array([thumbnail.contrast for thumbnail in thumbnails])

    def distances(self, thumbnail: Thumbnail, reach: float = math.inf) -> NDArray[np.float64]:
        """From `thumbnail` to each; at 1 or less it is the same picture, to most encoders.

        Those that are farther than `reach` may be farther still: the blocks' means, of which no pair differs more than
        its pixels do, tell that much without a look at the pixels.
        """
        light = np.clip((self._means + thumbnail.mean) / (2 * _BRIGHT), _LIGHT_MIN, 1)
        contrast = (self._contrasts + thumbnail.contrast) / 2 + _CONTRAST_MIN * light
        same = np.maximum(_DIFFERENCE * light, _OVER_CONTRAST * contrast)
        apart = self._blocks - thumbnail.blocks
        squares = np.einsum("krcx,krcx->krc", apart, apart).max((1, 2)) / apart.shape[-1]
        distances: NDArray[np.float64] = np.sqrt(squares) / same
        if len(near := np.flatnonzero(distances <= reach)):
            apart = np.stack([self._thumbnails[place].pixels for place in near.tolist()]) - thumbnail.pixels
            apart = apart.reshape(len(near), SIDE // _BLOCK, _BLOCK, SIDE // _BLOCK, -1)
            squares = np.einsum("krpcq,krpcq->krc", apart, apart).max((1, 2)) / (_BLOCK * apart.shape[-1])
            distances[near] = np.sqrt(squares) / same[near]
        return distances
