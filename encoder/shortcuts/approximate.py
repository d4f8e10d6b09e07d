"""Approximations that reduce the cost of attention, mostly from quadratic to linear in the number of tokens.

Queries, keys, values and results have shape (batch, heads, tokens, dim). These methods are intended for models trained
with them, and they change the features of other models substantially. `python -m benchmarks.encoders.techniques`
reports the error, and `python -m benchmarks.encoders.attention` the token count at which each becomes faster.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
import torch.nn.functional as F
from torch import Tensor

FeatureMap = Callable[[Tensor], Tensor]

KERNELS: dict[str, FeatureMap] = {
    # Katharopoulos et al., "Transformers are RNNs" (2020), section 3.2.
    "elu": lambda x: F.elu(x) + 1,
    # Shen et al., "Efficient Attention" (2021); Han et al., "FLatten Transformer" (2023) sharpen it by a power.
    "relu": F.relu,
    "relu2": lambda x: F.relu(x).square(),
}
_EPSILON = 1e-6  # A query that matches no key yields zeros rather than NaN.


def linear_attention(query: Tensor, key: Tensor, value: Tensor, kernel: FeatureMap) -> Tensor:
    """Compute linear attention, replacing exp(q · k) with φ(q) · φ(k) so that keys and values are summed only once."""
    q, k = kernel(query), kernel(key)
    summed = k.transpose(-1, -2) @ value  # (batch, heads, dim, dim)
    norm = q @ k.sum(dim=-2)[..., None]  # (batch, heads, tokens, 1)
    return (q @ summed) / (norm + _EPSILON)


def sample_orthogonal_features(dim: int, count: int, seed: int = 0) -> Tensor:
    """Return random vectors (count, dim) with Gaussian norms that are orthogonal within each group of `dim`.

    They give lower variance than independent vectors (Choromanski et al., "Rethinking Attention with Performers", 2021,
    section 2.4).
    """
    generator = torch.Generator().manual_seed(seed)
    blocks = []
    for start in range(0, count, dim):
        directions, _ = torch.linalg.qr(torch.randn(dim, dim, generator=generator))
        lengths = torch.randn(dim, dim, generator=generator).norm(dim=1)
        blocks.append((directions.T * lengths[:, None])[: count - start])
    return torch.cat(blocks)


def performer_attention(query: Tensor, key: Tensor, value: Tensor, directions: Tensor) -> Tensor:
    """Compute FAVOR+ attention, which estimates exp(q · k) without bias from positive random features.

    The estimate converges as the number of features grows (Choromanski et al., 2021, lemma 1). `directions` (count,
    dim) comes from `sample_orthogonal_features`.
    """
    scale = query.shape[-1] ** -0.25
    q, k = query * scale, key * scale
    q_logits = q @ directions.T - q.square().sum(dim=-1, keepdim=True) / 2
    k_logits = k @ directions.T - k.square().sum(dim=-1, keepdim=True) / 2
    # Subtracting the maximum prevents overflow and cancels in the quotient.
    q_features = (q_logits - q_logits.amax(dim=-1, keepdim=True)).exp()
    k_features = (k_logits - k_logits.amax(dim=(-1, -2), keepdim=True)).exp()
    norm = q_features @ k_features.sum(dim=-2)[..., None]
    output: Tensor = (q_features @ (k_features.transpose(-1, -2) @ value)) / (norm + _EPSILON)
    return output


def linformer_attention(query: Tensor, key: Tensor, value: Tensor, projection: Tensor) -> Tensor:
    """Compute attention over keys and values shortened by `projection` (rank, tokens).

    This is the key-value sharing variant of Wang et al., "Linformer" (2020).
    """
    return F.scaled_dot_product_attention(query, projection @ key, projection @ value)


def make_pooling_matrix(tokens: int, rank: int) -> Tensor:
    """Return an average-pooling matrix (rank, tokens), for models without a learned Linformer projection."""
    starts = [index * tokens // rank for index in range(rank + 1)]
    projection = torch.zeros(rank, tokens)
    for index in range(rank):
        projection[index, starts[index] : starts[index + 1]] = 1 / (starts[index + 1] - starts[index])
    return projection


def grouped_query_attention(query: Tensor, key: Tensor, value: Tensor, groups: int) -> Tensor:
    """Compute grouped-query attention, averaging the keys and values of the heads in each group.

    See Ainslie et al., "GQA" (2023), section 2.1, which continues training from this mean. The result is exact if the
    heads in a group have identical keys and values.
    """
    batch, heads, tokens, dim = key.shape
    shared_key = key.view(batch, groups, heads // groups, tokens, dim).mean(dim=2)
    shared_value = value.view(batch, groups, heads // groups, tokens, dim).mean(dim=2)
    return F.scaled_dot_product_attention(
        query,
        shared_key.repeat_interleave(heads // groups, dim=1),
        shared_value.repeat_interleave(heads // groups, dim=1),
    )


def int8_attention(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    """Compute attention with queries and keys quantized to INT8 per token. The softmax and values stay in float.

    See Shen et al., "Q-BERT" (2020), and for per-token scales Zhang et al., "SageAttention" (2024). PyTorch has no
    batched INT8 matmul for CPUs, so the integers are multiplied in float32, which is exact up to 2²⁴ = 127² · 1040
    channels. This measures the loss of fidelity but saves no time.
    """
    q, q_scale = _quantize_per_token(query)
    k, k_scale = _quantize_per_token(key)
    scores = (q @ k.transpose(-1, -2)) * q_scale * k_scale.transpose(-1, -2) / math.sqrt(query.shape[-1])
    output: Tensor = scores.softmax(dim=-1) @ value
    return output


def _quantize_per_token(tokens: Tensor) -> tuple[Tensor, Tensor]:
    """Return the tokens rounded to the INT8 range, and each token's scale."""
    scale = tokens.abs().amax(dim=-1, keepdim=True).clamp(min=1e-12) / 127
    return (tokens / scale).round(), scale
