"""Keeps the pooler of a ViT out of its fingerprint, and applies it after each hit instead.

Many checkpoints, such as TrOCR's, have no weights for the pooler, so transformers makes them random on every load.
"""

from __future__ import annotations

from typing import Any, Final

from torch import nn

# Their `forward` passes the last hidden state to the pooler, and uses the pooler for nothing else.
_MODELS: Final = frozenset(
    {"transformers.models.vit.modeling_vit.ViTModel", "transformers.models.deit.modeling_deit.DeiTModel"}
)


def has_separate_pooler(module: nn.Module, method: str) -> bool:
    cls = type(module)
    if method != "forward" or f"{cls.__module__}.{cls.__qualname__}" not in _MODELS or module.pooler is None:
        return False
    own = vars(module).get(method)
    function: Any = cls.forward if getattr(own, "replaced", own) is None else None
    while (scope := getattr(function, "__globals__", {}).get("__name__", "")).startswith("transformers.utils."):
        function = getattr(function, "__wrapped__", None)
    return bool(scope == cls.__module__)  # Otherwise `forward` has been patched.


def apply_pooler(module: Any, result: Any) -> Any:
    """Return a cached `result` with the output of this module's own pooler."""
    pooled = module.pooler(result[0])
    if isinstance(result, tuple):
        return result[0], pooled, *result[2:]
    result.pooler_output = pooled
    return result
