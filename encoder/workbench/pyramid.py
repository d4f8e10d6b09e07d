"""Multi-scale features for detectors, with fine grids from early blocks and coarse grids from late blocks.

A standard vision transformer has a single resolution. A pyramid combines the edge information of early blocks with the
object information of late blocks, as in Ranftl et al., "Vision Transformers for Dense Prediction" (2021), section 3.
The paper resamples with learned convolutions, whereas this module uses a mean-preserving linear filter that needs no
training. The cache stores all levels as one array, finest first and each in row-major order.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from ...protocol.errors import InvalidValue
from ..models.vit import VisionTransformer
from ..shortcuts.resolution import make_resampling_matrix

LEVELS_MAX = 4
SCALE_MAX = 4.0


class FeaturePyramid(nn.Module):
    """Maps pixels (batch, 3, side, side) to the concatenated tokens of all levels (batch, tokens, dim).

    `scales` lists the grid sizes relative to the model's grid, in descending order. Level i of n is taken after (i + 1)
    / n of the blocks and passed through the model's final norm.
    """

    def __init__(self, model: VisionTransformer, scales: Sequence[float]) -> None:
        super().__init__()
        shape = model.shape
        if not 1 <= len(scales) <= LEVELS_MAX or list(scales) != sorted(set(scales), reverse=True):
            raise InvalidValue(
                f"pyramid {_format_scales(scales)}: expected 1 to {LEVELS_MAX} different scales, the finest first"
            )
        if scales[0] > SCALE_MAX or round(scales[-1] * shape.grid_side) < 1:
            raise InvalidValue(
                f"pyramid {_format_scales(scales)}: "
                f"scales must be at most {SCALE_MAX:g} and leave at least one token of "
                f"{shape.grid_side} × {shape.grid_side}"
            )
        self.model = model
        self.sides = [round(scale * shape.grid_side) for scale in scales]
        """The grid side of each level, in tokens."""
        self.blocks = [max(1, round(shape.depth * (level + 1) / len(scales))) for level in range(len(scales))]
        """Number of blocks after which each level is taken."""
        for level, side in enumerate(self.sides):
            self.register_buffer(f"matrix{level}", make_resampling_matrix(shape.grid_side, side), persistent=False)

    def forward(self, pixels: Tensor) -> Tensor:
        return torch.cat([level.flatten(2).transpose(1, 2) for level in self.compute_levels(pixels)], dim=1)

    def compute_levels(self, pixels: Tensor) -> list[Tensor]:
        """Return one feature map (batch, dim, rows, rows) per level, finest first."""
        model, maps = self.model, []
        tokens = model.embed(pixels)
        rows = model.shape.grid_side
        for number, block in enumerate(model.blocks, 1):
            tokens = block(tokens)
            for level, taken in enumerate(self.blocks):
                if taken == number:
                    grid = model.norm(tokens)[:, model.shape.extra_tokens :].transpose(1, 2).unflatten(2, (rows, rows))
                    matrix = self.get_buffer(f"matrix{level}")  # (side, rows)
                    maps.append(matrix @ grid @ matrix.T)
        return maps


def split(features: Tensor, sides: Sequence[int]) -> list[Tensor]:
    """Split concatenated pyramid features (batch, tokens, dim) into levels of shape (batch, side², dim)."""
    return list(torch.split(features, [side * side for side in sides], dim=1))


def parse_scales(text: str) -> tuple[float, ...]:
    """Parse comma-separated scales such as `2,1,0.5`. Raises `InvalidValue` if one is not a number."""
    try:
        return tuple(float(part) for part in text.split(","))
    except ValueError as error:
        raise InvalidValue(f"pyramid {text!a}: expected scales such as 2,1,0.5") from error


def _format_scales(scales: Sequence[float]) -> str:
    return ",".join(f"{scale:g}" for scale in scales)
