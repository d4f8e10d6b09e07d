"""Recognizes quantized layers, whose results depend on the kernels that run them by much more than rounding.

torch does not reveal which engine packed a model's weights. Their key therefore has two engines: the current one, and
the one that was selected when edgecache first saw the weights. That also holds for a model with a `name`, and for one
in a function's arguments or instance. The key misses an engine that was replaced before that first sight, and the
packed weights of a TorchScript layer inside a named model.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from ...client.call_keys.bytecode import package_of

_LIBRARIES: Final = frozenset({"bitsandbytes", "optimum", "quanto", "torchao"})
_PACKED_CLASSES: Final = ("PackedParams", "CellParams")

_first_engines: Any = WeakIdKeyDictionary()


def is_packed(value: Any) -> bool:
    """Return whether `value` holds the immutable weights of one of torch's quantized layers."""
    if type(value) is not torch.ScriptObject:
        return False
    return any(name in str(value._type()) for name in _PACKED_CLASSES)  # noqa: SLF001


def track_engines(packed: object) -> tuple[str, str]:
    """Return the engine that was selected when we first saw the weights `packed`, and the one that is selected now.

    Packed weights keep the kernels of the engine that packed them, which torch does not reveal. Other operators follow
    the current engine.
    """
    engine = str(torch.backends.quantized.engine)
    return _first_engines.setdefault(packed, engine), engine


def track_layer_engines(layers: Iterable[nn.Module]) -> list[tuple[str, str]]:
    """Return the distinct results of `track_engines` for the packed weights in `layers`."""
    engines: set[tuple[str, str]] = set()
    for layer in layers:
        values = list(dict.values(vars(layer)))
        if torch.ScriptObject in map(type, values):  # This loops in C, because a named model needs it for every call.
            engines.update(map(track_engines, filter(is_packed, values)))
    return sorted(engines)


def is_quantized(module: nn.Module) -> bool:
    for layer in module.modules():
        if any(map(is_packed, list(vars(layer).values()))):
            return True
    for weight in module.parameters():
        if package_of(type(weight).__module__) in _LIBRARIES:
            return True
        if weight.dtype.itemsize == 1 and weight.dtype is not torch.bool:
            return True
    return any(buffer.is_quantized for buffer in module.buffers())
