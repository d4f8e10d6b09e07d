"""Structured pruning: iteratively removes the least important attention heads and MLP channels.

Each step removes a tenth, then refits the following layer by least squares to reproduce its original output (He et al.,
"Channel Pruning for Accelerating Very Deep Neural Networks", 2017, section 3.1). This closed-form recovery needs a few
hundred images, whereas gradient descent would take hours on a device. The matrices shrink, so every runtime benefits.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import NamedTuple

import torch
from torch import Tensor, nn

from ..models.vit import Attention, Block, VisionTransformer

STEP = 0.1
_RIDGE = 1e-4
_CHUNK_TOKENS = 2048  # Tokens per float32 partial sum.

Importance = Callable[[Attention, Tensor], Tensor]
"""Scores each head of an attention layer, given the layer's inputs (images, tokens, dim)."""


def prune_structured(
    model: VisionTransformer,
    pixels: Tensor,
    *,
    heads: float = 1.0,
    channels: float = 1.0,
    importance: Importance | None = None,
    refit: bool = True,
) -> VisionTransformer:
    """Return a copy that keeps the given fractions of its attention `heads` and MLP `channels`.

    `importance` ranks the heads and defaults to `score_heads_by_norm`. With `refit`, the output projections are
    refitted on `pixels` after each step.
    """
    copied = deepcopy(model).eval()
    tokens = _embed_batched(copied, pixels)
    for block, baseline in zip(copied.blocks, model.blocks, strict=True):
        assert isinstance(block, Block)
        assert isinstance(baseline, Block)
        target = baseline.attention(baseline.attention_norm(tokens)).detach()
        keep = max(1, round(heads * block.attention.heads))
        normed = block.attention_norm(tokens).detach()
        _prune_heads(block.attention, normed, target, keep, importance or score_heads_by_norm, refit)
        inner = baseline.mlp_norm(baseline.apply_attention(tokens).tokens).detach()
        if isinstance(block.mlp, nn.Sequential):
            first = block.mlp[0]
            assert isinstance(first, nn.Linear)
            _prune_channels(block.mlp, inner, max(1, round(channels * first.out_features)), refit)
        with torch.no_grad():
            tokens = torch.cat([baseline(chunk) for chunk in torch.split(tokens, 64)])
    return copied


@torch.no_grad()
def _embed_batched(model: VisionTransformer, pixels: Tensor) -> Tensor:
    return torch.cat([model.embed(chunk) for chunk in torch.split(pixels, 64)])


def score_heads_by_norm(attention: Attention, tokens: Tensor) -> Tensor:
    """Return the mean norm of each head's contribution to the output, (heads,)."""
    with torch.no_grad():
        output = compute_head_outputs(attention, tokens)  # (images, tokens, heads, dim / heads)
        width = output.shape[-1]
        parts = attention.out.weight.view(attention.out.out_features, attention.heads, width)
        return torch.stack(
            [(output[:, :, head] @ parts[:, head].T).norm(dim=-1).mean() for head in range(attention.heads)]
        )


def compute_head_outputs(attention: Attention, tokens: Tensor) -> Tensor:
    """Return each head's output before the output projection, (images, tokens, heads, dim / heads)."""
    batch, count, _ = tokens.shape
    packed = attention.query_key_value(tokens).view(batch, count, 3, attention.heads, -1)
    query, key, value = packed.permute(2, 0, 3, 1, 4)
    return torch.nn.functional.scaled_dot_product_attention(query, key, value).transpose(1, 2)


def _prune_heads(
    attention: Attention, tokens: Tensor, target: Tensor, keep: int, importance: Importance, refit: bool
) -> None:
    """Prune `attention` in place to `keep` heads, optionally refitting its output projection to `target`."""
    if attention.heads <= keep:
        return
    with torch.no_grad():
        equations = _NormalEquations.accumulate(compute_head_outputs(attention, tokens).flatten(2), target)
    while attention.heads > keep:
        step = max(1, round(STEP * attention.heads))
        remaining = max(keep, attention.heads - step)
        best = importance(attention, tokens).topk(remaining).indices.sort()[0]
        width = attention.query_key_value.out_features // 3 // attention.heads
        rows = torch.cat([head * width + torch.arange(width) for head in best])
        third = attention.heads * width
        attention.query_key_value = _select_outputs(
            attention.query_key_value, torch.cat([rows, third + rows, 2 * third + rows])
        )
        attention.out = _select_inputs(attention.out, rows)
        attention.heads = remaining
        equations = equations.select(rows)
        if refit:
            equations.refit(attention.out)


def _prune_channels(mlp: nn.Sequential, tokens: Tensor, keep: int, refit: bool) -> None:
    """Prune `mlp` in place to `keep` hidden channels, optionally refitting its output layer."""
    first, activation, last = mlp
    assert isinstance(first, nn.Linear)
    assert isinstance(last, nn.Linear)
    if first.out_features <= keep:
        return
    with torch.no_grad():
        inner = activation(first(tokens))
        equations = _NormalEquations.accumulate(inner, mlp(tokens))
        active = inner.flatten(0, -2).square().mean(dim=0).sqrt()
        while first.out_features > keep:
            remaining = max(keep, first.out_features - max(1, round(STEP * first.out_features)))
            # A channel's importance is its RMS activation times the norm of its outgoing weights.
            best = (active * last.weight.norm(dim=0)).topk(remaining).indices.sort()[0]
            first, last = _select_outputs(first, best), _select_inputs(last, best)
            active, equations = active[best], equations.select(best)
            if refit:
                equations.refit(last)
    mlp[0], mlp[2] = first, last


class _NormalEquations(NamedTuple):
    """The float64 normal equations for refitting a linear layer. The last input is a constant for the bias.

    They are computed once, because removing an input does not change the entries of the others.
    """

    gram: Tensor
    """XᵀX, (in + 1, in + 1)"""
    cross: Tensor
    """XᵀY, (in + 1, out)"""

    @classmethod
    def accumulate(cls, inputs: Tensor, target: Tensor) -> _NormalEquations:
        """Accumulate the equations from `inputs` (..., in) and `target` outputs (..., out)."""
        x, y = inputs.flatten(0, -2), target.flatten(0, -2)
        x = torch.cat([x, x.new_ones(len(x), 1)], dim=1)
        # Multiply in float32, which takes a quarter of the time, and accumulate in float64.
        chunks = zip(torch.split(x, _CHUNK_TOKENS), torch.split(y, _CHUNK_TOKENS), strict=True)
        gram = x.new_zeros(x.shape[1], x.shape[1], dtype=torch.float64)
        cross = x.new_zeros(x.shape[1], y.shape[1], dtype=torch.float64)
        for a, b in chunks:
            gram += a.T @ a
            cross += a.T @ b
        return cls(gram, cross)

    def select(self, kept: Tensor) -> _NormalEquations:
        """Return the equations restricted to the `kept` inputs and the bias."""
        indexes = torch.cat([kept, kept.new_tensor([len(self.gram) - 1])])
        return _NormalEquations(self.gram[indexes][:, indexes], self.cross[indexes])

    def refit(self, layer: nn.Linear) -> None:
        """Refit `layer` in place by ridge regression, regularized toward its current weights."""
        with torch.no_grad():
            weights = torch.cat([layer.weight.T, layer.bias[None]]).double()
            missing = self.cross - self.gram @ weights
            ridge = _RIDGE * self.gram.diagonal().mean() * torch.eye(len(self.gram), dtype=torch.float64)
            change = torch.linalg.solve(self.gram + ridge, missing)
            layer.weight.add_(change[:-1].T.float())
            layer.bias.add_(change[-1].float())


def _select_outputs(layer: nn.Linear, rows: Tensor) -> nn.Linear:
    """Return a copy of `layer` with only the outputs at `rows`."""
    cut = nn.Linear(layer.in_features, len(rows), bias=layer.bias is not None)
    with torch.no_grad():
        cut.weight.copy_(layer.weight[rows])
        if layer.bias is not None:
            cut.bias.copy_(layer.bias[rows])
    return cut


def _select_inputs(layer: nn.Linear, columns: Tensor) -> nn.Linear:
    """Return a copy of `layer` with only the inputs at `columns`."""
    cut = nn.Linear(len(columns), layer.out_features)
    with torch.no_grad():
        cut.weight.copy_(layer.weight[:, columns])
        cut.bias.copy_(layer.bias)
    return cut
