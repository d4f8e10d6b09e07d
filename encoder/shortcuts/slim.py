"""Applies `SlimOptions` to a model. The result has smaller dense tensors, so every runtime can run it.

All fitting is in closed form and takes minutes rather than hours. See `structured_pruning.py` for heads and channels,
`factors.py` for low-rank factorization and `hybrid.py` for replacing attention with convolution.
"""

from __future__ import annotations

from torch import Tensor

from ...protocol.errors import InvalidValue
from ..models.vit import SWIGLU, VisionTransformer
from .factors import low_rank
from .hybrid import Gating, hybrid, layers_of
from .shortcuts import Slim
from .slimming import slimmed

FITTED_TOKENS = 8192
"""Least squares over about 1,500 channels needs several times as many tokens. More would slow down the fit."""


def slim(model: VisionTransformer, what: Slim, pixels: Tensor) -> VisionTransformer:
    """Return a copy of `model` with its weights reduced by `options`, fitted on `pixels` (images, 3, side, side).

    Raises `InvalidValue` if channel pruning or factorization is requested for gated MLPs.
    """
    if (what.rank < 1 or what.channels < 1) and model.shape.activation == SWIGLU:
        raise InvalidValue("channels and rank require two-layer MLPs, but this model's are gated")
    tokens = model.shape.extra_tokens + model.shape.grid_side**2
    pixels = pixels[: max(1, FITTED_TOKENS // tokens)]
    if what.kernels:
        model = hybrid(model, pixels, blocks=what.kernels)
        for layer in layers_of(model):
            layer.gating = Gating.CONVOLUTION
    if what.heads < 1 or what.channels < 1:
        model = slimmed(model, pixels, heads=what.heads, channels=what.channels)
    return low_rank(model, what.rank) if what.rank < 1 else model
