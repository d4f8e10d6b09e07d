"""Replaces LayerNorm with RMSNorm without changing the features."""

from __future__ import annotations

from copy import deepcopy

import torch
import torch.nn.functional as F
from edgecache.encoder.models.vit import Block, LayerScale, VisionTransformer
from torch import Tensor, nn


class RmsNorm(nn.Module):
    """RMSNorm, x / √mean(x²), with the scale and bias of an existing LayerNorm (Zhang and Sennrich, 2019)."""

    def __init__(self, norm: nn.LayerNorm) -> None:
        super().__init__()
        self.weight, self.bias, self.eps = norm.weight, norm.bias, norm.eps

    def forward(self, tokens: Tensor) -> Tensor:
        return F.rms_norm(tokens, (tokens.shape[-1],), self.weight, self.eps) + self.bias


def convert_to_rms_norm(model: VisionTransformer) -> VisionTransformer:
    """Return an equivalent copy of `model` that uses RMSNorm instead of LayerNorm.

    Every weight that writes to the residual stream is centered across channels, which leaves no mean to subtract (Jiang
    et al., "Pre-RMSNorm and Pre-CRMSNorm Transformers", 2023). LayerNorm discards that mean anyway, so the features are
    unchanged as long as the model has a final norm.
    """
    assert model.shape.norms_last
    assert not model.shape.norms_first
    copied = deepcopy(model)
    with torch.no_grad():
        stem = copied.stem if isinstance(copied.stem, nn.Conv2d) else copied.stem[-1]
        assert isinstance(stem, nn.Conv2d)
        _center(stem.weight, stem.bias)
        copied.position.sub_(copied.position.mean(dim=1, keepdim=True))
        for name in ("class_tokens", "class_position", "registers"):
            if hasattr(copied, name):
                learned = getattr(copied, name)
                learned -= learned.mean(dim=-1, keepdim=True)
        for block in copied.blocks:
            assert isinstance(block, Block)
            _fold_and_center(block.attention.out, block.attention_scale)
            last = block.mlp[-1] if isinstance(block.mlp, nn.Sequential) else block.mlp.out
            assert isinstance(last, nn.Linear)
            _fold_and_center(last, block.mlp_scale)
            block.attention_scale, block.mlp_scale = nn.Identity(), nn.Identity()
            for name in ("attention_norm", "mlp_norm"):
                setattr(block, name, RmsNorm(getattr(block, name)))
        assert isinstance(copied.norm, nn.LayerNorm)
        copied.norm = RmsNorm(copied.norm)  # type: ignore[assignment]
    return copied


def _fold_and_center(layer: nn.Linear, scale: nn.Module) -> None:
    """Fold any LayerScale into `layer`, then center the layer's outputs, in place."""
    if isinstance(scale, LayerScale):
        layer.weight.mul_(scale.scale[:, None])
        layer.bias.mul_(scale.scale)
    _center(layer.weight, layer.bias)


def _center(weight: Tensor, bias: Tensor | None) -> None:
    """Adjust a layer's parameters in place so that its output has zero mean across channels."""
    weight.sub_(weight.mean(dim=0, keepdim=True))
    if bias is not None:
        bias.sub_(bias.mean())
