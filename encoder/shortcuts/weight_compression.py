"""Magnitude pruning, which `edgecache-encoder train --sparsity` applies during distillation.

Sparsity gives no speedup on a CPU, because a dense matmul does not skip zeros. `python -m benchmarks.encoders.sparse`
measures this.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor, nn


def magnitude_mask(weight: Tensor, fraction: float) -> Tensor:
    """Return a mask that is false for the `fraction` of the weights with the smallest magnitudes."""
    count = int(fraction * weight.numel())
    if not count:
        return torch.ones_like(weight, dtype=torch.bool)
    threshold = weight.abs().flatten().kthvalue(count).values
    return weight.abs() > threshold


def iter_linear_layers(model: nn.Module) -> Iterator[nn.Linear]:
    """Iterate over all linear layers in the model, including nested ones."""
    return (module for module in model.modules() if isinstance(module, nn.Linear))


def measure_sparsity(model: nn.Module) -> float:
    """Return the fraction of the linear layers' weights that are zero."""
    layers = list(iter_linear_layers(model))
    return sum(float((layer.weight == 0).sum()) for layer in layers) / sum(layer.weight.numel() for layer in layers)
