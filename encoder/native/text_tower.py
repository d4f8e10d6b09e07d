"""The text towers of CLIP and SigLIP. Queries are rare and cached, so weights are read layer by layer, not kept."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from .checkpoint import parse_activation
from .float_layers import LayerNorm, Weights, apply_transform
from .layers import LOG2_E, Floats, Precision, Transform
from .tower import allocate

TEXT_DEFAULTS: dict[str, dict[str, Any]] = {
    "clip": {"num_attention_heads": 8, "hidden_act": "quick_gelu", "layer_norm_eps": 1e-5, "eos_token_id": 49407},
    "siglip": {"num_attention_heads": 12, "hidden_act": "gelu_pytorch_tanh", "layer_norm_eps": 1e-6},
}
"""The defaults of transformers' configuration classes, by model family. A test keeps them in sync."""
_LEGACY_EOS_ID = 2  # Early CLIP configurations name this token by mistake. Their real end token has the highest ID.


class TextTower:
    """Embeds token IDs in the space of the model's images. `config` is the content of its `config.json`."""

    def __init__(self, weights: Weights, config: Mapping[str, Any]) -> None:
        family = config["model_type"]
        self._config = (
            TEXT_DEFAULTS[family] | (config.get("text_config") or {}) | (config.get("text_config_dict") or {})
        )
        self._weights, self._is_clip = weights, family == "clip"
        self._activation = Transform.activation(parse_activation(self._config["hidden_act"]))
        self._depth = sum(name.startswith("text_model.") and "layer_norm1.weight" in name for name in weights.tensors)
        self._words, self._positions = (
            weights.find(f"text_model.embeddings.{kind}_embedding.weight") for kind in ("token", "position")
        )
        self.tokens_max = self._positions.shape[0]

    def __call__(self, token_ids: Sequence[int]) -> Floats:
        """Return the embedding (1, dim) of up to `tokens_max` token IDs. SigLIP's must be padded to that length."""
        dense = self._weights.apply_dense
        tokens = np.stack([self._words.select_row(token_id).read() for token_id in token_ids])
        tokens += self._positions.read()[: len(tokens)]
        for index in range(self._depth):
            layer = f"text_model.encoder.layers.{index}"
            tokens += self._attend(f"{layer}.self_attn", self._normalize(f"{layer}.layer_norm1", tokens))
            hidden = dense(f"{layer}.mlp.fc1", self._normalize(f"{layer}.layer_norm2", tokens))
            tokens += dense(f"{layer}.mlp.fc2", apply_transform(self._weights.kernel, self._activation, hidden))
        pooled = self._normalize("text_model.final_layer_norm", tokens[[self._find_pooled_position(token_ids)]])
        return np.ascontiguousarray(dense("text_projection" if self._is_clip else "text_model.head", pooled))

    def _attend(self, name: str, tokens: Floats) -> Floats:
        weights, heads, (count, dim) = self._weights, self._config["num_attention_heads"], tokens.shape
        qkv, mixed = allocate(count, 3 * dim), allocate(count, dim)
        qkv[:] = np.hstack([weights.apply_dense(f"{name}.{part}_proj", tokens) for part in "qkv"])
        qkv[:, :dim] *= np.float32(LOG2_E / math.sqrt(dim // heads))
        # CLIP's attention is causal. Each shorter prefix leaves the correct result in its last row.
        for end in range(count, 0, -1) if self._is_clip else [count]:
            weights.kernel.attend(Precision.FLOAT32, heads, qkv[:end], mixed[:end])
        return weights.apply_dense(f"{name}.out_proj", mixed)

    def _normalize(self, name: str, tokens: Floats) -> Floats:
        return LayerNorm(self._weights, name, self._config["layer_norm_eps"])(tokens)

    def _find_pooled_position(self, token_ids: Sequence[int]) -> int:
        if not self._is_clip:
            return -1
        end_id = self._config["eos_token_id"]
        return int(np.argmax(token_ids if end_id == _LEGACY_EOS_ID else np.equal(token_ids, end_id)))
