"""Creates attention variants from names such as `window:4`, `linear:elu` and `performer:128`."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from ...protocol.errors import InvalidValue
from ..models.vit import VitShape
from . import approximate
from .window import window_attention

AttentionFunction = Callable[[Tensor, Tensor, Tensor], Tensor]

VARIANT_SYNTAX = (
    "window:SIDE, shifted:SIDE, linear:elu|relu|relu2, performer:FEATURES, linformer:TOKENS, grouped:GROUPS or int8"
)


def make_attention(name: str, shape: VitShape, block: int) -> AttentionFunction:
    """Return the attention function called `name` for block number `block` of a model with this `shape`.

    `shifted` shifts the windows in every second block. Raises `InvalidValue` if the variant is unknown or incompatible
    with the model.
    """
    kind, _, argument = name.partition(":")
    if kind == "int8" and not argument:
        return approximate.int8_attention
    if kind == "linear" and argument in approximate.KERNELS:
        kernel = approximate.KERNELS[argument]
        return lambda q, k, v: approximate.linear_attention(q, k, v, kernel)
    if not argument.isdecimal() or not 0 < (number := int(argument)) <= 4096:
        raise InvalidValue(f"attention {name!a}: expected {VARIANT_SYNTAX}")
    tokens = shape.extra_tokens + shape.grid_side**2
    if kind in ("window", "shifted") and shape.grid_side % number == 0:
        shift = number // 2 if kind == "shifted" and block % 2 else 0
        return lambda q, k, v: window_attention(q, k, v, number, shift, shape.extra_tokens)
    if kind == "performer":
        directions = approximate.sample_orthogonal_features(shape.dim // shape.heads, number)
        return lambda q, k, v: approximate.performer_attention(q, k, v, directions)
    if kind == "linformer" and number <= tokens:
        projection = approximate.make_pooling_matrix(tokens, number)
        return lambda q, k, v: approximate.linformer_attention(q, k, v, projection)
    if kind == "grouped" and shape.heads % number == 0:
        return lambda q, k, v: approximate.grouped_query_attention(q, k, v, number)
    raise InvalidValue(
        f"attention {name!a}: incompatible with a grid of {shape.grid_side} × {shape.grid_side} and {shape.heads} heads"
    )
