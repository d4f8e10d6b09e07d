"""A pre-norm vision transformer that `VitShape` configures as ViT, DeiT, CLIP, SigLIP, DINOv2 or the bundled model.

The bundled model uses a convolutional stem, which learns edges and textures from far fewer images than attention alone
(Xiao et al., "Early Convolutions Help Transformers See Better", 2021, section 4). That matters when training lasts only
minutes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ..native.shape import SWIGLU as SWIGLU
from ..native.shape import VitShape as VitShape

ACTIVATIONS: dict[str, Callable[[], nn.Module]] = {
    "gelu": nn.GELU,
    "gelu_tanh": lambda: nn.GELU(approximate="tanh"),  # SigLIP
    "quick_gelu": lambda: QuickGelu(),  # CLIP
}


class VisionTransformer(nn.Module):
    """Maps pixels to tokens. An optional classification head supports training and evaluation."""

    def __init__(self, shape: VitShape) -> None:
        super().__init__()
        self.shape = shape
        self.stem = (
            _build_conv_stem(shape)
            if shape.stem
            else nn.Conv2d(3, shape.dim, shape.patch_side, shape.patch_side, bias=shape.is_patch_biased)
        )
        # Keep two spatial axes so that the embeddings can be interpolated for other input sizes.
        self.position = nn.Parameter(torch.empty(1, shape.dim, shape.grid_side, shape.grid_side))
        nn.init.trunc_normal_(self.position, std=0.02)
        if shape.class_tokens:
            self.class_tokens = nn.Parameter(torch.randn(1, shape.class_tokens, shape.dim) * 0.02)
            self.class_position = nn.Parameter(torch.randn(1, shape.class_tokens, shape.dim) * 0.02)
        if shape.registers:
            self.registers = nn.Parameter(torch.randn(1, shape.registers, shape.dim) * 0.02)
        self.first_norm = nn.LayerNorm(shape.dim, shape.norm_eps) if shape.norms_first else nn.Identity()
        self.blocks = nn.ModuleList(Block(shape) for _ in range(shape.depth))
        self.norm = nn.LayerNorm(shape.dim, shape.norm_eps) if shape.norms_last else nn.Identity()
        self.head = nn.Linear(shape.dim, shape.classes) if shape.classes else nn.Identity()

    def forward(self, pixels: Tensor) -> Tensor:
        """Return the features (batch, tokens, dim) of `pixels` (batch, 3, height, width), after the final norm.

        Class and register tokens come first, followed by the patches in row-major order. The height and width must be
        multiples of the patch size.
        """
        tokens = self.embed(pixels)
        for block in self.blocks:
            tokens = block(tokens)
        normed: Tensor = self.norm(tokens)
        return normed

    def embed(self, pixels: Tensor, position: Tensor | None = None) -> Tensor:
        """Convert pixels (batch, 3, height, width) to the first block's input (batch, tokens, dim).

        `position` optionally supplies a precomputed result of `interpolate_position`.
        """
        grid = self.stem(pixels)  # (batch, dim, rows, columns)
        grid = grid + (self.interpolate_position(grid.shape[-2], grid.shape[-1]) if position is None else position)
        parts = [grid.flatten(2).transpose(1, 2)]  # (batch, tokens, dim)
        if self.shape.registers:
            parts.insert(0, self.registers.expand(len(pixels), -1, -1))
        if self.shape.class_tokens:
            parts.insert(0, (self.class_tokens + self.class_position).expand(len(pixels), -1, -1))
        tokens: Tensor = self.first_norm(torch.cat(parts, dim=1) if len(parts) > 1 else parts[0])
        return tokens

    def classify(self, tokens: Tensor) -> Tensor:
        """Return the logits (batch, classes) for the mean of `tokens` (batch, tokens, dim)."""
        logits: Tensor = self.head(tokens.mean(dim=1))
        return logits

    def interpolate_position(self, rows: int, columns: int) -> Tensor:
        """Return the position embeddings resized to (1, dim, rows, columns)."""
        if (rows, columns) == self.position.shape[-2:]:
            return self.position
        return F.interpolate(self.position, (rows, columns), mode="bicubic", antialias=self.shape.antialiases_position)

    def set_side(self, side: int) -> None:
        """Adapt the model to `side` × `side` inputs by interpolating the position embeddings once, not on every pass.

        For example, DINOv2 was trained at 518 pixels but is mostly used at 224.
        """
        rows = side // self.shape.patch_side
        self.position = nn.Parameter(self.interpolate_position(rows, rows).detach().clone())
        self.shape = replace(self.shape, image_side=side)


class Block(nn.Module):
    """A pre-norm transformer block: self-attention and a two-layer MLP, each with a residual connection."""

    def __init__(self, shape: VitShape) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(shape.dim, shape.norm_eps)
        self.attention = Attention(shape.dim, shape.heads, shape.is_qkv_biased)
        self.attention_scale: nn.Module = LayerScale(shape.dim) if shape.scales_layers else nn.Identity()
        self.mlp_norm = nn.LayerNorm(shape.dim, shape.norm_eps)
        self.mlp = _build_mlp(shape)
        self.mlp_scale: nn.Module = LayerScale(shape.dim) if shape.scales_layers else nn.Identity()

    def forward(self, tokens: Tensor) -> Tensor:  # (batch, tokens, dim) in and out
        return self.apply_mlp(self.apply_attention(tokens).tokens)

    def apply_attention(self, tokens: Tensor, log_sizes: Tensor | None = None) -> AttentionOutput:
        """Apply attention and its residual connection. See `Attention.compute` for `log_sizes`."""
        output = self.attention.compute(self.attention_norm(tokens), log_sizes)
        return output._replace(tokens=tokens + self.attention_scale(output.tokens))

    def apply_mlp(self, tokens: Tensor) -> Tensor:
        """Apply the MLP and its residual connection."""
        added: Tensor = tokens + self.mlp_scale(self.mlp(self.mlp_norm(tokens)))
        return added


class Attention(nn.Module):
    """Multi-head self-attention.

    Set `attend` to replace exact attention with a function of query, key and value. Its arguments and result have shape
    (batch, heads, tokens, dim / heads). See `encoder/shortcuts/attention_variants.py`.
    """

    attend: Callable[[Tensor, Tensor, Tensor], Tensor] | None = None

    def __init__(self, dim: int, heads: int, is_qkv_biased: bool = True) -> None:
        super().__init__()
        self.heads = heads
        self.query_key_value = nn.Linear(dim, 3 * dim, bias=is_qkv_biased)
        self.out = nn.Linear(dim, dim)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.compute(tokens).tokens

    def compute(self, tokens: Tensor, log_sizes: Tensor | None = None) -> AttentionOutput:
        """Return the attention output together with its queries and keys.

        `log_sizes` (batch, tokens) enables proportional attention: a token that represents n patches has n times the
        weight.
        """
        batch, count, _ = tokens.shape
        packed = self.query_key_value(tokens).view(batch, count, 3, self.heads, -1)
        query, key, value = packed.permute(2, 0, 3, 1, 4)  # each (batch, heads, tokens, dim / heads)
        if self.attend is not None:
            assert log_sizes is None, "merged tokens need exact attention"
            output = self.attend(query, key, value)
        else:
            bias = None if log_sizes is None else log_sizes[:, None, None, :]
            output = F.scaled_dot_product_attention(query, key, value, attn_mask=bias)
        mixed: Tensor = self.out(output.transpose(1, 2).reshape(batch, count, -1))
        return AttentionOutput(mixed, query, key)


class AttentionOutput(NamedTuple):
    """The output of an attention layer, with the queries and keys that produced it."""

    tokens: Tensor
    """(batch, tokens, dim)"""
    query: Tensor
    """(batch, heads, tokens, dim / heads)"""
    key: Tensor


class LayerScale(nn.Module):
    """A learned per-channel scale."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(dim))

    def forward(self, tokens: Tensor) -> Tensor:
        return tokens * self.scale


class QuickGelu(nn.Module):
    """The GELU approximation x · σ(1.702 x) that CLIP was trained with."""

    def forward(self, tokens: Tensor) -> Tensor:
        return tokens * torch.sigmoid(1.702 * tokens)


class SwiGlu(nn.Module):
    """A gated MLP (Shazeer, "GLU Variants Improve Transformer", 2020)."""

    def __init__(self, dim: int, width: int) -> None:
        super().__init__()
        self.gate_and_value = nn.Linear(dim, 2 * width)
        self.out = nn.Linear(width, dim)

    def forward(self, tokens: Tensor) -> Tensor:
        gate, value = self.gate_and_value(tokens).chunk(2, dim=-1)
        mixed: Tensor = self.out(F.silu(gate) * value)
        return mixed


def _build_mlp(shape: VitShape) -> nn.Module:
    if shape.activation == SWIGLU:
        return SwiGlu(shape.dim, shape.mlp_width)
    return nn.Sequential(
        nn.Linear(shape.dim, shape.mlp_width),
        ACTIVATIONS[shape.activation](),
        nn.Linear(shape.mlp_width, shape.dim),
    )


def _build_conv_stem(shape: VitShape) -> nn.Sequential:
    """Build a stem that maps (batch, 3, height, width) to (batch, dim, height / patch_side, width / patch_side)."""
    assert 2 ** (len(shape.stem) - 1) == shape.patch_side, "every stage but the first halves the resolution"
    stages: list[nn.Module] = [_Conv(3, shape.stem[0], stride=1)]
    for in_channels, out_channels in zip(shape.stem, shape.stem[1:], strict=False):
        stages += [_Conv(in_channels, out_channels, stride=2), _Residual(out_channels)]
    return nn.Sequential(*stages, nn.Conv2d(shape.stem[-1], shape.dim, kernel_size=1))


class _Conv(nn.Module):
    """A 3 × 3 convolution followed by batch normalization and GELU."""

    def __init__(self, in_channels: int, out_channels: int, stride: int) -> None:
        super().__init__()
        self.conv = nn.Conv2d(in_channels, out_channels, kernel_size=3, stride=stride, padding=1, bias=False)
        self.norm = nn.BatchNorm2d(out_channels)

    def forward(self, grid: Tensor) -> Tensor:
        return F.gelu(self.norm(self.conv(grid)))


class _Residual(nn.Module):
    """Two convolutions with a residual connection, which widen the receptive field and preserve the shape."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.convs = nn.Sequential(_Conv(width, width, stride=1), _Conv(width, width, stride=1))

    def forward(self, grid: Tensor) -> Tensor:
        added: Tensor = grid + self.convs(grid)
        return added
