"""Alternative rankings of attention heads, for the `importance` argument of `prune_structured`."""

from __future__ import annotations

import torch
from edgecache.encoder.models.vit import Attention
from edgecache.encoder.shortcuts.structured_pruning import compute_head_outputs
from torch import Tensor


def score_heads_by_entropy(attention: Attention, tokens: Tensor) -> Tensor:
    """Return each head's negative attention entropy, (heads,), so that sharply focused heads score highest."""
    with torch.no_grad():
        output = attention.compute(tokens)
        probabilities = (output.query @ output.key.transpose(-1, -2) * output.key.shape[-1] ** -0.5).softmax(dim=-1)
        entropy = -(probabilities * probabilities.clamp(min=1e-12).log()).sum(dim=-1).mean(dim=(0, 2))
        importance: Tensor = -entropy
        return importance


def score_heads_by_gradient(attention: Attention, tokens: Tensor) -> Tensor:
    """Return the sensitivity |∂/∂gate| of the output's magnitude to each head, (heads,) (Michel et al., 2019)."""
    with torch.enable_grad():
        gates = torch.ones(attention.heads, requires_grad=True)
        output = compute_head_outputs(attention, tokens.detach()) * gates[:, None]
        projected = attention.out(output.flatten(2))
        (gradient,) = torch.autograd.grad(projected.square().mean(), gates)
    return gradient.abs()
