"""Quantization sensitivity analysis: finds the blocks that tolerate INT8 and those that should stay in float."""

from __future__ import annotations

from collections.abc import Collection
from copy import deepcopy

import torch
from edgecache.encoder.models.vit import VisionTransformer
from torch import Tensor, nn


@torch.inference_mode()
def measure_sensitivity(model: VisionTransformer, pixels: Tensor) -> list[float]:
    """Return, for each block, the mean cosine distance from the baseline when only that block is quantized to INT8."""
    baseline = model(pixels).flatten(1)
    losses = []
    for index in range(len(model.blocks)):
        features = fake_quantize_blocks(model, {index})(pixels).flatten(1)
        losses.append(1 - float(torch.nn.functional.cosine_similarity(features, baseline).mean()))
    return losses


def fake_quantize_blocks(model: VisionTransformer, blocks: Collection[int]) -> VisionTransformer:
    """Return a copy that simulates INT8 in the linear layers of `blocks`. It has INT8's accuracy but not its speed."""
    copied = deepcopy(model)
    for index in blocks:
        for module in list(copied.blocks[index].modules()):
            for name, layer in list(module.named_children()):
                if isinstance(layer, nn.Linear):
                    setattr(module, name, FakeQuantizedLinear(layer))
    return copied


def select_float_blocks(losses: list[float], budget: float) -> list[int]:
    """Return the sorted indexes of the blocks to keep in float.

    The most sensitive blocks are selected until the remaining `losses` sum to at most `budget`.
    """
    kept: list[int] = []
    for block in sorted(range(len(losses)), key=lambda block: -losses[block]):
        if sum(losses) - sum(losses[done] for done in kept) <= budget:
            break
        kept.append(block)
    return sorted(kept)


class FakeQuantizedLinear(nn.Module):
    """A linear layer that rounds weights per channel and inputs per tensor to INT8, but multiplies in float."""

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        scale = layer.weight.detach().abs().amax(dim=1, keepdim=True) / 127
        self.weight = nn.Parameter((layer.weight.detach() / scale).round() * scale, requires_grad=False)
        self.bias = layer.bias

    def forward(self, tokens: Tensor) -> Tensor:
        scale = tokens.abs().max() / 127
        return nn.functional.linear((tokens / scale).round() * scale, self.weight, self.bias)
