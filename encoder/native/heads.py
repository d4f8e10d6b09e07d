"""The heads that reduce a vision tower's tokens to one embedding, as each model family does in transformers."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

from .float_layers import Dense, LayerNorm, Weights, apply_transform, multiply
from .layers import LOG2_E, Floats, Transform
from .reference import exp2, sum_rows
from .shape import VitShape

Head = Callable[[Floats], Floats]
"""Maps an image's tokens (tokens, dim) to its embedding (1, dim)."""


def load_head(weights: Weights, family: str, shape: VitShape, *, is_projected: bool = False) -> Head:
    """Return the head that computes `pooler_output`, or with `is_projected` the embedding shared with texts."""
    if family.startswith("dinov2"):
        return lambda tokens: tokens[:1].copy()
    if family.startswith("siglip"):
        return AttentionPooling(weights, shape)
    if family.startswith("clip"):
        norm = LayerNorm(weights, "post_layernorm", shape.norm_eps)
        if not is_projected:
            return lambda tokens: norm(tokens[:1])
        projection = weights.load_dense("visual_projection")
        return lambda tokens: projection(norm(tokens[:1]))
    pooler = weights.load_dense("pooler.dense")
    return lambda tokens: np.tanh(pooler(tokens[:1]))


class AttentionPooling:
    """SigLIP's head: a learned query attends to the tokens, and an MLP follows."""

    def __init__(self, weights: Weights, shape: VitShape) -> None:
        self._kernel = kernel = weights.kernel
        self._activation = Transform.activation(shape.activation)
        query, key, value = np.split(weights.read("head.attention.in_proj_weight"), 3)
        query_bias, _, value_bias = np.split(weights.read("head.attention.in_proj_bias"), 3)
        # The query is constant, so folding it into the key projection avoids projecting every token. The key bias
        # shifts all scores equally and cancels in the softmax.
        probe = sum_rows(query * weights.read("head.probe").ravel()) + query_bias[:, None]  # (dim, 1)
        scoring = sum_rows((key * probe).reshape(shape.heads, -1, shape.dim).swapaxes(1, 2))[..., 0]  # (heads, dim)
        self._score = Dense(kernel, scoring * np.float32(LOG2_E / math.sqrt(shape.dim // shape.heads)))
        self._value = Dense(kernel, value, value_bias)
        self._out, self._up, self._down = (
            weights.load_dense(f"head.{name}") for name in ("attention.out_proj", "mlp.fc1", "mlp.fc2")
        )
        self._norm = LayerNorm(weights, "head.layernorm", shape.norm_eps)

    def __call__(self, tokens: Floats) -> Floats:
        scores = self._score(tokens).T  # (heads, tokens)
        shares = exp2(scores - scores.max(axis=1, keepdims=True))
        attended = multiply(self._kernel, shares / sum_rows(shares), tokens.T)  # (heads, dim)
        heads = np.arange(len(attended))
        values = self._value(attended).reshape(len(heads), len(heads), -1)[
            heads, heads
        ]  # Each head keeps its channels.
        pooled = self._out(values.reshape(1, -1))
        return pooled + self._down(apply_transform(self._kernel, self._activation, self._up(self._norm(pooled))))
