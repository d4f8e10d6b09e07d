"""The heads that reduce a vision tower's tokens to one embedding, as each model family does in transformers."""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any, Literal

import numpy as np

from ...protocol.errors import InvalidValue
from .checkpoint import check_settings, detect_family, parse_shape
from .float_layers import Dense, LayerNorm, Weights, apply_transform, multiply
from .layers import LOG2_E, Floats, Transform
from .reference import exp2, sum_rows
from .shape import VitShape
from .tensor_names import JOINT_FAMILIES

_WORDS = "text_model.embeddings.token_embedding.weight"

Head = Callable[[Floats], Floats]
"""Maps an image's tokens (tokens, dim) to its embedding (1, dim)."""


def load_head(weights: Weights, config: Mapping[str, Any], *, is_projected: bool = False) -> Head:
    """Return the head that computes the pooled output, or with `is_projected` the embedding shared with texts."""
    family = detect_family(config)
    shape = parse_shape(config)
    if is_projected:
        check_has_projection(family, weights.tensors)
    pooling = choose_classifier_pooling(config, weights.tensors)
    if pooling == "mean":
        return lambda tokens: sum_rows(tokens.T).T / np.float32(len(tokens))
    if pooling == "class token" or family.startswith("dinov2"):
        return lambda tokens: tokens[:1].copy()
    if family.startswith("siglip"):
        if not (config.get("vision_config") or config).get("vision_use_head", True):
            raise InvalidValue("the model has no pooled output, because vision_use_head is false: remove ?output=")
        return AttentionPooling(weights, shape)
    if family.startswith("clip"):
        norm = LayerNorm(weights, "post_layernorm", shape.norm_eps)
        if not is_projected:
            return lambda tokens: norm(tokens[:1])
        projection = Dense(weights.kernel, weights.read("visual_projection.weight"))
        return lambda tokens: projection(norm(tokens[:1]))
    check_settings(config, {"pooler_act": "tanh"})
    pooler = weights.load_dense("pooler.dense")
    return lambda tokens: _tanh(pooler(tokens[:1]))


def measure_embedding_width(weights: Weights, config: Mapping[str, Any], *, is_projected: bool) -> int:
    """Run the head on one token and return the width of the result. Raises `InvalidValue` if the head is unusable."""
    token = np.linspace(-1, 1, parse_shape(config).dim, dtype=np.float32)
    try:
        embedding = load_head(weights, config, is_projected=is_projected)(token[None])
    except InvalidValue:
        raise
    except ValueError as error:
        raise InvalidValue(f"the weights of its pooling head do not match its config.json: {error}") from error
    return embedding.size


def check_has_projection(family: str, names: Container[str] = ()) -> None:
    """Raise `InvalidValue` unless a model with the tensors `names` embeds images in a space that texts share."""
    if family == "clip_vision_model" and "visual_projection.weight" in names:
        return
    if family not in JOINT_FAMILIES:
        raise InvalidValue(f"a model of type {family!a} has no text tower: expected clip or siglip, or no ?output=")
    if _WORDS not in names:  # A classifier has the same model type.
        raise InvalidValue(f"its weights lack {_WORDS}, so it has no text tower: remove ?output=projected")


def choose_classifier_pooling(config: Mapping[str, Any], names: Iterable[str]) -> Literal["class token", "mean"] | None:
    """Return what a classifier with the tensors `names` reads, or None if the model has a pooled output of its own.

    A SigLIP classifier still has the attention head, but fine-tuning has not trained it.
    """
    modules = {name.partition(".")[0] for name in names}
    if config.get("model_type") in ("vit", "deit") and "pooler" not in modules:
        return "class token"
    if config.get("model_type") == "siglip" and "text_model" not in modules:
        is_classifier = "classifier" in modules or config.get("architectures") == ["SiglipForImageClassification"]
        return "mean" if is_classifier else None
    return None


def _tanh(values: Floats) -> Floats:
    """Unlike `np.tanh`, this gives the same bits on every CPU."""
    power = exp2(values * np.float32(2 * LOG2_E))
    return (power - np.float32(1)) / (power + np.float32(1))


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
