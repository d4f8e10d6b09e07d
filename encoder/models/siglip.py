"""SigLIP's attention pooling head and text tower in numpy, which let the `siglip-base` preset run without torch."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from ..native.tensor_file import StoredTensor
from ..runtimes import Array

_NORM_EPS = 1e-6
_HEAD_PREFIX = "vision_model.head."

_ReadWeight = Callable[[str], Array]


class PoolingHead:
    """Computes the image embedding: a learned query attends to the tokens, and an MLP follows."""

    def __init__(self, tensors: Mapping[str, StoredTensor], heads: int) -> None:
        names = [name for name in tensors if name.startswith(_HEAD_PREFIX)]
        weights = {name.removeprefix(_HEAD_PREFIX): tensors[name].read() for name in names}
        probe = weights.pop("probe").ravel()
        query, key, value = weights.pop("attention.in_proj_weight").reshape(3, heads, -1, len(probe))
        query_bias, _, self._value_bias = weights.pop("attention.in_proj_bias").reshape(3, heads, -1)
        # The query is constant, so folding it into the key projection avoids projecting every token. The key bias
        # shifts all scores equally and cancels in the softmax.
        self._scoring = np.einsum("hc,hcd->hd", query @ probe + query_bias, key) / math.sqrt(key.shape[1])
        self._value = value.copy()  # (heads, dim / heads, dim)
        self._read = weights.__getitem__

    def __call__(self, tokens: Array) -> Array:
        """Return the embedding (1, dim) of an image's tokens (tokens, dim)."""
        attended = _softmax(self._scoring @ tokens.T) @ tokens  # (heads, dim)
        values = np.einsum("hcd,hd->hc", self._value, attended) + self._value_bias
        pooled = _linear(self._read, "attention.out_proj", values.reshape(1, -1))
        return pooled + _mlp(self._read, "mlp", _norm(self._read, "layernorm", pooled))


class TextTower:
    """Embeds text. Queries are rare and cached, so the 440 MB of weights are read layer by layer and not kept."""

    def __init__(self, tensors: Mapping[str, StoredTensor], heads: int) -> None:
        self._tensors = {name.removeprefix("text_model."): one for name, one in tensors.items() if "text_model" in name}
        self._heads = heads
        self._depth = sum(name.endswith("layer_norm1.weight") for name in self._tensors)
        self.tokens_max = self._tensors["embeddings.position_embedding.weight"].shape[0]

    def __call__(self, token_ids: Sequence[int]) -> Array:
        """Return the embedding (1, dim) of `token_ids`, which are padded to `tokens_max`."""
        read = self._read
        tokens = np.stack([self._read_token(token_id) for token_id in token_ids])
        tokens += read("embeddings.position_embedding.weight")
        for index in range(self._depth):
            layer = f"encoder.layers.{index}"
            tokens += self._attend(f"{layer}.self_attn", _norm(read, f"{layer}.layer_norm1", tokens))
            tokens += _mlp(read, f"{layer}.mlp", _norm(read, f"{layer}.layer_norm2", tokens))
        return _linear(read, "head", _norm(read, "final_layer_norm", tokens[-1:]))

    def _attend(self, name: str, tokens: Array) -> Array:
        query, key, value = (
            _linear(self._read, f"{name}.{part}_proj", tokens).reshape(len(tokens), self._heads, -1).swapaxes(0, 1)
            for part in "qkv"
        )  # each (heads, tokens, dim / heads)
        attended = _softmax(query @ key.swapaxes(1, 2) / math.sqrt(key.shape[2])) @ value
        return _linear(self._read, f"{name}.out_proj", attended.swapaxes(0, 1).reshape(tokens.shape))

    def _read(self, name: str) -> Array:
        return self._tensors[name].read()

    def _read_token(self, token_id: int) -> Array:
        table = self._tensors["embeddings.token_embedding.weight"]
        assert table.dtype == "F32"
        return replace(table, offset=table.offset + 4 * table.shape[1] * token_id, shape=table.shape[1:]).read()


def _linear(read: _ReadWeight, name: str, tokens: Array) -> Array:
    return tokens @ read(f"{name}.weight").T + read(f"{name}.bias")


def _norm(read: _ReadWeight, name: str, tokens: Array) -> Array:
    normed: Array = (tokens - tokens.mean(-1, keepdims=True)) / np.sqrt(tokens.var(-1, keepdims=True) + _NORM_EPS)
    return normed * read(f"{name}.weight") + read(f"{name}.bias")


def _mlp(read: _ReadWeight, name: str, tokens: Array) -> Array:
    hidden = _linear(read, f"{name}.fc1", tokens)
    hidden *= 0.5 + 0.5 * np.tanh(math.sqrt(2 / math.pi) * hidden * (1 + 0.044715 * hidden * hidden))  # GELU
    return _linear(read, f"{name}.fc2", hidden)


def _softmax(scores: Array) -> Array:
    weights: Array = np.exp(scores - scores.max(-1, keepdims=True))
    weights /= weights.sum(-1, keepdims=True)
    return weights
