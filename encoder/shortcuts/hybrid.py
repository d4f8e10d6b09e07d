"""Routes each image to either attention or a depthwise convolution that shares the attention weights.

Both paths use the same value and output projections (Pan et al., "On the Integration of Self-Attention and
Convolution", 2022, section 4, shares the input projection in this way). The convolution mixes each value with its 3 × 3
neighborhood and the global mean. Its kernel is the only new weight and is fitted to the attention output by per-channel
least squares. A router scores the mean token and selects attention above 0.5. Skipping attention saves two thirds of
the input projection and all of the quadratic cost, while the router costs one dot product.

Soft gating blends both paths, saves nothing and is intended for training. Hard gating selects one path and trains with
the straight-through estimator (Bengio et al., 2013).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from copy import deepcopy

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...compat import StrEnum
from ..models.vit import Attention, AttentionOutput, Block, VisionTransformer

THRESHOLD = 0.5
KERNEL_SIZE = 3
ROUTE_FRACTION_MIN = 0.05
"""A router is not worth its cost if either path receives less than this fraction of the images."""
_RIDGE = 1e-3
_CHUNK = 8  # Images whose unfolded neighborhoods are held in memory together while fitting.


class Gating(StrEnum):
    """How a hybrid layer chooses between attention and convolution."""

    SOFT = "soft"
    HARD = "hard"
    ATTENTION = "attention"
    """Always use attention, without running the router."""
    CONVOLUTION = "convolution"
    """Always use convolution, without running the router."""


class HybridAttention(Attention):
    """An attention layer with an alternative convolution path and a router. Initially it always uses attention."""

    def __init__(self, attention: Attention, rows: int, extra: int) -> None:
        dim = attention.out.out_features
        super().__init__(dim, attention.heads)
        self.query_key_value, self.out = attention.query_key_value, attention.out
        self.channels = attention.query_key_value.out_features // 3
        self.rows, self.extra = rows, extra
        self.kernel = nn.Parameter(torch.zeros(self.channels, 1, KERNEL_SIZE, KERNEL_SIZE))
        self.mean_scale = nn.Parameter(torch.ones(self.channels))
        self.bias = nn.Parameter(torch.zeros(self.channels))
        self.extra_scale = nn.Parameter(torch.ones(self.channels))
        """On the convolution path, class and register tokens receive the mean value times this scale."""
        self.router = nn.Linear(dim, 1)
        self.gating = Gating.ATTENTION
        self.images = 0
        self.attended = 0

    def compute(self, tokens: Tensor, log_sizes: Tensor | None = None) -> AttentionOutput:
        """Apply attention or convolution as `gating` selects. Only `Gating.ATTENTION` returns queries and keys."""
        assert log_sizes is None, "merged tokens have no grid"
        self.images += len(tokens)
        if self.gating is Gating.ATTENTION:
            self.attended += len(tokens)
            return super().compute(tokens)
        if self.gating is Gating.CONVOLUTION:
            return self._wrap_output(self.convolve(tokens))
        gate = self.gate(tokens)  # (batch,)
        attends = gate > THRESHOLD
        self.attended += int(attends.sum())
        if self.gating is Gating.HARD and not self.training:
            return self._wrap_output(self._dispatch(tokens, attends))
        if self.gating is Gating.HARD:
            gate = attends.float() + gate - gate.detach()
        fraction = gate[:, None, None]
        return self._wrap_output(fraction * super().compute(tokens).tokens + (1 - fraction) * self.convolve(tokens))

    def gate(self, tokens: Tensor) -> Tensor:
        """Return the router's score (batch,) from 0 to 1. Higher scores favor attention."""
        needed: Tensor = self.router(tokens.mean(dim=1)).sigmoid()[:, 0]
        return needed

    def convolve(self, tokens: Tensor) -> Tensor:
        """Apply the convolution path to `tokens` (batch, tokens, dim), preserving their shape."""
        weight, bias = self.query_key_value.weight, self.query_key_value.bias
        value = F.linear(tokens, weight[-self.channels :], None if bias is None else bias[-self.channels :])
        mean = value.mean(dim=1, keepdim=True)  # (batch, 1, channels)
        grid = self.to_grid(value)
        near = F.conv2d(grid, self.kernel, padding=KERNEL_SIZE // 2, groups=self.channels).flatten(2).transpose(1, 2)
        mixed = near + mean * self.mean_scale + self.bias
        if self.extra:
            mixed = torch.cat([(mean * self.extra_scale).expand(-1, self.extra, -1), mixed], dim=1)
        result: Tensor = self.out(mixed)
        return result

    def to_grid(self, tokens: Tensor) -> Tensor:
        """Drop the extra tokens and reshape (batch, tokens, channels) to (batch, channels, rows, rows)."""
        return tokens[:, self.extra :].transpose(1, 2).reshape(len(tokens), -1, self.rows, self.rows)

    def _dispatch(self, tokens: Tensor, attends: Tensor) -> Tensor:
        """Apply attention to the images selected by the mask `attends`, and convolution to the rest."""
        if bool(attends.all()):
            return super().compute(tokens).tokens
        if not bool(attends.any()):
            return self.convolve(tokens)
        result = torch.empty_like(tokens)
        result[attends] = super().compute(tokens[attends]).tokens
        result[~attends] = self.convolve(tokens[~attends])
        return result

    @staticmethod
    def _wrap_output(result: Tensor) -> AttentionOutput:
        """Wrap a tensor in an `AttentionOutput` with empty queries and keys."""
        return AttentionOutput(result, result.new_empty(0), result.new_empty(0))

    @property
    def activation_rate(self) -> float:
        """The fraction of images routed to attention since the counters were reset."""
        return self.attended / self.images if self.images else 1.0

    @property
    def saved_flops(self) -> int:
        """The total FLOPs saved compared with always using attention. Negative if routing added work."""
        attention, convolution, router = self.count_flops()
        if self.gating is Gating.SOFT:
            return -self.images * (convolution + router)
        saved = (self.images - self.attended) * (attention - convolution)
        return saved - self.images * router if self.gating is Gating.HARD else saved

    def count_flops(self) -> tuple[int, int, int]:
        """Return the FLOPs per image that are specific to attention, to convolution and to the router."""
        tokens, dim = self.rows**2 + self.extra, self.out.out_features
        attention = 2 * tokens * dim * 2 * self.channels + 4 * tokens**2 * self.channels
        return attention, 2 * tokens * self.channels * KERNEL_SIZE**2, 2 * dim


def convert_to_hybrid(
    model: VisionTransformer, pixels: Tensor, *, error_max: float = 0.3, blocks: Collection[int] | None = None
) -> VisionTransformer:
    """Return a copy with hard-gated hybrid attention in `blocks` (default: all), fitted on `pixels`.

    An image skips attention if the router predicts that the convolution's relative error is below `error_max`.
    """
    copied = deepcopy(model).eval()
    with torch.no_grad():
        tokens = torch.cat([copied.embed(chunk) for chunk in torch.split(pixels, _CHUNK)])
        for index, (block, baseline) in enumerate(zip(copied.blocks, model.blocks, strict=True)):
            assert isinstance(block, Block)
            if blocks is None or index in blocks:
                layer = HybridAttention(block.attention, model.shape.grid_side, model.shape.extra_tokens)
                _fit_layer(layer, block.attention_norm(tokens), error_max)
                block.attention = layer.eval()
            tokens = torch.cat([baseline(chunk) for chunk in torch.split(tokens, _CHUNK)])
    return copied


def iter_hybrid_layers(model: nn.Module) -> Iterator[HybridAttention]:
    """Iterate over the model's hybrid attention layers in block order."""
    return (module for module in model.modules() if isinstance(module, HybridAttention))


def prune_routers(model: VisionTransformer, pixels: Tensor, target: Tensor, cosine_min: float) -> float:
    """Disable harmful or unnecessary routers in place and return the mean cosine similarity to `target`.

    While the similarity is below `cosine_min`, the earliest routed block reverts to attention, because its error
    propagates through all later blocks. Layers that send nearly all images down one path then lose their routers.
    """
    while True:
        for layer in iter_hybrid_layers(model):
            layer.images = layer.attended = 0
        with torch.no_grad():
            result = torch.cat([model(chunk) for chunk in torch.split(pixels, _CHUNK)])
        cosine = float(F.cosine_similarity(result.flatten(1), target.flatten(1)).mean())
        routing = [layer for layer in iter_hybrid_layers(model) if layer.gating is not Gating.ATTENTION]
        if cosine >= cosine_min or not routing:
            break
        routing[0].gating = Gating.ATTENTION
    for layer in routing:
        layer.gating = simplify_gating(layer.activation_rate, layer.gating)
    return cosine


def simplify_gating(rate: float, gating: Gating) -> Gating:
    """Return a fixed gating if the attention `rate` is close to 0 or 1, otherwise return `gating` unchanged."""
    if rate >= 1 - ROUTE_FRACTION_MIN:
        return Gating.ATTENTION
    return Gating.CONVOLUTION if rate <= ROUTE_FRACTION_MIN else gating


def _fit_layer(layer: HybridAttention, tokens: Tensor, error_max: float) -> None:
    """Fit the convolution path to attention by per-channel ridge regression, then fit the router to its errors."""
    columns = KERNEL_SIZE * KERNEL_SIZE + 2  # The neighbors, the mean and the bias.
    gram = torch.zeros(layer.channels, columns, columns, dtype=torch.float64)
    target = torch.zeros(layer.channels, columns, dtype=torch.float64)
    extra_sums = torch.zeros(2, layer.channels, dtype=torch.float64)
    for chunk in torch.split(tokens, _CHUNK):
        value, output = _compute_attention_io(layer, chunk)  # (batch, tokens, channels)
        mean = value.mean(dim=1)
        grid = layer.to_grid(value)
        near = F.unfold(grid, KERNEL_SIZE, padding=KERNEL_SIZE // 2).view(
            len(chunk), layer.channels, KERNEL_SIZE * KERNEL_SIZE, -1
        )
        flat = mean[:, :, None, None].expand(-1, -1, 1, layer.rows**2)
        rows = torch.cat([near, flat, torch.ones_like(flat)], dim=2).double()  # (batch, channels, columns, grid)
        gram += torch.einsum("bcig,bcjg->cij", rows, rows)
        target += torch.einsum("bcig,bgc->ci", rows, output[:, layer.extra :].double())
        extra_sums[0] += (mean[:, None] * output[:, : layer.extra]).double().sum(dim=(0, 1))
        extra_sums[1] += layer.extra * mean.double().square().sum(dim=0)
    scale = gram.diagonal(dim1=1, dim2=2).mean(dim=1)
    gram += _RIDGE * scale[:, None, None] * torch.eye(columns, dtype=torch.float64)
    solution = torch.linalg.solve(gram, target).float()
    layer.kernel.copy_(solution[:, :-2].view_as(layer.kernel))
    layer.mean_scale.copy_(solution[:, -2])
    layer.bias.copy_(solution[:, -1])
    if layer.extra:
        layer.extra_scale.copy_((extra_sums[0] / extra_sums[1].clamp(min=1e-12)).float())
    layer.gating = Gating.HARD
    _fit_router(layer, tokens, error_max)


def _fit_router(layer: HybridAttention, tokens: Tensor, error_max: float) -> None:
    """Fit the router to predict the logarithm of the convolution's relative error divided by `error_max`."""
    errors = []
    for chunk in torch.split(tokens, _CHUNK):
        attended, convolved = Attention.compute(layer, chunk).tokens, layer.convolve(chunk)
        errors.append((convolved - attended).norm(dim=(1, 2)) / attended.norm(dim=(1, 2)))
    logits = (torch.cat(errors).clamp(min=1e-6) / error_max).log().double()  # Positive values select attention.
    x = tokens.mean(dim=1).double()
    middle = x.mean(dim=0)
    x = x - middle
    gram = x.T @ x
    gram += (_RIDGE * len(x) * gram.diagonal().mean() + 1e-9) * torch.eye(len(gram), dtype=torch.float64)
    weight = torch.linalg.solve(gram, x.T @ (logits - logits.mean()))
    layer.router.weight.copy_(weight.float()[None])
    layer.router.bias.copy_((logits.mean() - weight @ middle).float()[None])


def _compute_attention_io(layer: HybridAttention, tokens: Tensor) -> tuple[Tensor, Tensor]:
    """Return the values and the attention output before its final projection, each (batch, tokens, channels)."""
    batch, count, _ = tokens.shape
    packed = layer.query_key_value(tokens).view(batch, count, 3, layer.heads, -1)
    query, key, value = packed.permute(2, 0, 3, 1, 4)
    output = F.scaled_dot_product_attention(query, key, value)
    return value.transpose(1, 2).flatten(2), output.transpose(1, 2).flatten(2)
