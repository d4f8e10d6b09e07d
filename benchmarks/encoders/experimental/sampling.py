"""Mixed-resolution tokenization: spends a fixed token budget on large patches in flat areas and small ones elsewhere.

A quadtree starts from the largest patches and splits the most detailed one until the budget is reached (Ronen et al.,
"Vision Transformers with Mixed-Resolution Tokenization", 2023, section 3). Detail is measured by grayscale entropy or
edge strength. Each patch is resized to the model's patch size (4 × 4 to 32 × 32 pixels become 16 × 16 in a ViT/16) and
receives an interpolated position embedding. To preserve the output shape, each cell of the original grid takes the
token that covers it, or the mean of the tokens inside it.

No training is involved, so the error is higher than for a model trained on mixed patch sizes.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from edgecache.encoder.models.vit import VisionTransformer
from edgecache.protocol.errors import InvalidValue
from numpy.typing import NDArray
from torch import Tensor, nn

Array = NDArray[np.float32]
Score = Callable[[Array], float]
"""Scores the amount of detail in a grayscale patch (rows, columns)."""

_BINS = 16
_RANGE = 3.0  # In standard deviations, the unit of normalized pixels.


class Patch(NamedTuple):
    """A square image region, measured in units of the smallest patch."""

    row: int
    column: int
    side: int


def score_entropy(gray: Array) -> float:
    """Return the grayscale entropy in bits times the pixel count, so that larger patches score higher."""
    counts, _ = np.histogram(gray.clip(-_RANGE, _RANGE), _BINS, (-_RANGE, _RANGE))
    fractions = counts[counts > 0] / gray.size
    return float(-(fractions * np.log2(fractions)).sum()) * gray.size


def score_edges(gray: Array) -> float:
    """Return the gradient magnitude summed over all pixels."""
    down, across = np.diff(gray, axis=0)[:, :-1], np.diff(gray, axis=1)[:-1]
    return float(np.sqrt(down**2 + across**2).sum())


SCORES: dict[str, Score] = {"entropy": score_entropy, "edges": score_edges}


def split_quadtree(gray: Array, units: int, count: int, coarsest: int, score: Score) -> list[Patch]:
    """Split a square grayscale image into at most `count` patches and return them in row-major order.

    The image is `units` smallest patches wide. Each split adds three patches, and patch sides are powers of two up to
    `coarsest`.
    """
    pixels = len(gray) // units  # The side of the smallest patch.

    def entry(patch: Patch) -> tuple[float, Patch]:
        top, left, side = (pixels * number for number in patch)
        return -score(gray[top : top + side, left : left + side]), patch

    corners = range(0, units, coarsest)
    done: list[Patch] = []
    splittable = [entry(Patch(row, column, coarsest)) for row in corners for column in corners]
    heapify(splittable)
    while splittable and len(done) + len(splittable) + 3 <= count:
        _, (row, column, side) = heappop(splittable)
        half = side // 2
        for down in (0, half):
            for across in (0, half):
                patch = Patch(row + down, column + across, half)
                if half == 1:
                    done.append(patch)
                else:
                    heappush(splittable, entry(patch))
    return sorted([*done, *(patch for _, patch in splittable)])


class MixedResolutionVit(nn.Module):
    """Runs a ViT on `count` mixed-size patches, mapping pixels (batch, 3, side, side) to a full grid of tokens.

    Patch sizes range from the model's own size halved `finer` times to that size doubled `coarser` times.
    """

    def __init__(
        self, model: VisionTransformer, count: int, *, coarser: int = 1, finer: int = 0, score: str = "edges"
    ) -> None:
        super().__init__()
        shape = model.shape
        self.model, self.count, self.score = model, count, SCORES[score]
        self.finer = finer
        self.units = shape.grid_side << finer
        """The image side, in units of the smallest patch."""
        self.coarsest = 1 << max(0, coarser + finer)
        if finer < 0 or coarser < 0 or self.units % self.coarsest or shape.image_side % self.units:
            raise InvalidValue(
                f"patches with finer={finer} and coarser={coarser} do not tile a grid of "
                f"{shape.grid_side} × {shape.grid_side} with {shape.patch_side} pixels each"
            )
        fewest = (self.units // self.coarsest) ** 2
        if not fewest <= count <= self.units**2:
            raise InvalidValue(f"{count} patches: expected {fewest} to {self.units**2}")

    def forward(self, pixels: Tensor) -> Tensor:
        chosen = [
            split_quadtree(image, self.units, self.count, self.coarsest, self.score)
            for image in pixels.mean(dim=1).numpy()
        ]
        extra = self.model.shape.extra_tokens
        tokens = self.embed(pixels, chosen)
        for block in self.model.blocks:
            tokens = block(tokens)
        normed: Tensor = self.model.norm(tokens)
        cells = torch.stack([self._compute_coverage(patches) for patches in chosen])  # (batch, cells, patches)
        return torch.cat([normed[:, :extra], cells @ normed[:, extra:]], dim=1)

    def embed(self, pixels: Tensor, chosen: list[list[Patch]]) -> Tensor:
        """Return the first block's input (batch, tokens, dim): the extra tokens, then one token per chosen patch."""
        model = self.model
        grids, side = {}, 1
        while side <= self.coarsest:  # Embed every level in full, which costs only 4/3 of the finest level.
            rows = self.units // side
            scaled = F.interpolate(pixels, (rows * model.shape.patch_side,) * 2, mode="bilinear", antialias=True)
            grids[side] = model.stem(scaled) + model.interpolate_position(rows, rows)
            side *= 2
        rows_of = [
            torch.stack([grids[side][image, :, row // side, column // side] for row, column, side in patches])
            for image, patches in enumerate(chosen)
        ]
        parts = [torch.stack(rows_of)]
        if model.shape.registers:
            parts.insert(0, model.registers.expand(len(pixels), -1, -1))
        if model.shape.class_tokens:
            parts.insert(0, (model.class_tokens + model.class_position).expand(len(pixels), -1, -1))
        tokens: Tensor = model.first_norm(torch.cat(parts, dim=1))
        return tokens

    def _compute_coverage(self, patches: list[Patch]) -> Tensor:
        """Return a matrix (cells, patches) with the fraction of each grid cell that each patch covers."""
        grid = self.model.shape.grid_side
        fractions = torch.zeros(grid, grid, len(patches))
        for number, (row, column, side) in enumerate(patches):
            if side >> self.finer:  # The patch covers at least one cell.
                cells = side >> self.finer
                top, left = row >> self.finer, column >> self.finer
                fractions[top : top + cells, left : left + cells, number] = 1.0
            else:
                fractions[row >> self.finer, column >> self.finer, number] = (side / (1 << self.finer)) ** 2
        return fractions.flatten(0, 1)
