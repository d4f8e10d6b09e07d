"""Structured sparsity masks, and applying a mask to a trained model."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy

import torch
from edgecache.encoder.shortcuts.weight_compression import iter_linear_layers, magnitude_mask
from torch import Tensor, nn


def two_of_four_mask(weight: Tensor) -> Tensor:
    """Return a mask that keeps the two largest of every four input weights (NVIDIA's 2:4 sparsity)."""
    fours = weight.abs().view(weight.shape[0], -1, 4)
    best = fours.topk(2, dim=-1).indices
    return torch.zeros_like(fours, dtype=torch.bool).scatter(-1, best, True).view(weight.shape)


def block_mask(weight: Tensor, fraction: float, side: int = 16) -> Tensor:
    """Return a mask that drops the `fraction` of `side` × `side` blocks with the lowest norms. Partial blocks stay."""
    rows, columns = (length // side * side for length in weight.shape)
    blocks = weight[:rows, :columns].reshape(rows // side, side, columns // side, side)
    stays = magnitude_mask(blocks.square().sum(dim=(1, 3)), fraction)
    mask = torch.ones_like(weight, dtype=torch.bool)
    mask[:rows, :columns] = stays[:, None, :, None].expand_as(blocks).reshape(rows, columns)
    return mask


def apply_mask(model: nn.Module, mask: Callable[[Tensor], Tensor]) -> nn.Module:
    """Return a copy whose linear weights are zero wherever `mask(weight)` is false."""
    copied = deepcopy(model)
    for layer in iter_linear_layers(copied):
        with torch.no_grad():
            layer.weight *= mask(layer.weight)
    return copied
