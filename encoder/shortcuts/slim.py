"""Applies `SlimOptions` to a model. The result has smaller dense tensors, so every runtime can run it.

All fitting is in closed form and takes minutes rather than hours. See `structured_pruning.py` for heads and channels,
`factors.py` for low-rank factorization and `hybrid.py` for replacing attention with convolution.
"""

from __future__ import annotations

from torch import Tensor

from ...protocol.errors import InvalidValue
from ..models.vit import SWIGLU, VisionTransformer
from .factors import factorize_mlps
from .hybrid import Gating, convert_to_hybrid, iter_hybrid_layers
from .shortcuts import SlimOptions
from .structured_pruning import prune_structured

FITTED_TOKENS = 8192
"""Least squares over about 1,500 channels needs several times as many tokens. More would slow down the fit."""


def slim_model(model: VisionTransformer, options: SlimOptions, pixels: Tensor) -> VisionTransformer:
    """Return a copy of `model` with its weights reduced by `options`, fitted on `pixels` (images, 3, side, side).

    Raises `InvalidValue` if channel pruning or factorization is requested for gated MLPs.
    """
    if (options.rank < 1 or options.channels < 1) and model.shape.activation == SWIGLU:
        raise InvalidValue("channels and rank require two-layer MLPs, but this model's are gated")
    tokens = model.shape.extra_tokens + model.shape.grid_side**2
    pixels = pixels[: max(1, FITTED_TOKENS // tokens)]
    if options.kernels:
        model = convert_to_hybrid(model, pixels, blocks=options.kernels)
        for layer in iter_hybrid_layers(model):
            layer.gating = Gating.CONVOLUTION
    if options.heads < 1 or options.channels < 1:
        model = prune_structured(model, pixels, heads=options.heads, channels=options.channels)
    return factorize_mlps(model, options.rank) if options.rank < 1 else model
