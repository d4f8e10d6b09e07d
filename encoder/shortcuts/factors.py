"""Low-rank factorization of linear layers."""

from __future__ import annotations

from copy import deepcopy

import torch
from torch import nn

from ..models.vit import Block, VisionTransformer


def factorize_linear(layer: nn.Linear, rank: int) -> nn.Sequential:
    """Return two linear layers that form the best rank-`rank` approximation of `layer` (Eckart and Young, 1936).

    This saves multiplications if rank < in · out / (in + out).
    """
    left, values, right = torch.linalg.svd(layer.weight.detach().double(), full_matrices=False)
    roots = values[:rank].sqrt()
    inner = nn.Linear(layer.in_features, rank, bias=False)
    outer = nn.Linear(rank, layer.out_features, bias=layer.bias is not None)
    with torch.no_grad():
        inner.weight.copy_((roots[:, None] * right[:rank]).float())
        outer.weight.copy_((left[:, :rank] * roots).float())
        if layer.bias is not None:
            outer.bias.copy_(layer.bias)
    return nn.Sequential(inner, outer)


def factorize_mlps(model: VisionTransformer, fraction: float) -> VisionTransformer:
    """Return a copy whose MLP layers are factorized to use `fraction` of their original multiplications."""
    copied = deepcopy(model)
    for block in copied.blocks:
        assert isinstance(block, Block)
        assert isinstance(block.mlp, nn.Sequential)
        for index, layer in enumerate(block.mlp):
            if isinstance(layer, nn.Linear):
                full = layer.in_features * layer.out_features / (layer.in_features + layer.out_features)
                block.mlp[index] = factorize_linear(layer, max(1, round(fraction * full)))
    return copied
