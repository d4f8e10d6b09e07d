"""What a test did in one pass of the gate, and how two passes differ."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np


@dataclass
class Output:
    """One value that a model returned, or one part of it."""

    form: str
    """Its path and class and, for a tensor, its dtype, shape, memory layout and need for gradients."""
    values: np.ndarray | None = None
    tolerance: float = 0.0


@dataclass
class Record:
    outcome: str = "passed"
    error: str = ""
    outputs: list[Output] = field(default_factory=list)
    hits: int = 0
    misses: int = 0


def flatten(value: Any, path: str = "output") -> Iterator[Output]:
    """Yield a copy of everything in `value` that a program can observe."""
    torch = sys.modules["torch"]
    form = f"{path}: {type(value).__module__}.{type(value).__name__}"
    if isinstance(value, torch.Tensor) and not value.is_meta:
        axes = [axis for axis in range(value.ndim) if value.shape[axis] > 1]
        axes.sort(key=value.stride, reverse=True)
        form += f" {value.dtype} {list(value.shape)}, axes {axes}, requires_grad={value.requires_grad}"
        tolerance = 0.0
        if value.is_floating_point():  # A partial hit changes the batch size, and with it the rounding.
            tolerance = max(1e-5, 2 * torch.finfo(value.dtype).eps)
        yield Output(form, value.detach().float().numpy().copy(), tolerance)
    elif isinstance(value, Mapping | list | tuple):
        yield Output(form)
        for key, child in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from flatten(child, f"{path}[{key!r}]")
    elif isinstance(value, int | float | str):
        yield Output(f"{form} {value!r}")
    else:
        yield Output(form)


def find_difference(plain: Record, cached: Record) -> str | None:
    if cached.outcome != plain.outcome:
        return f"{cached.outcome} instead of {plain.outcome}: {cached.error or plain.error}"
    for expected, actual in zip(plain.outputs, cached.outputs, strict=False):
        if actual.form != expected.form:
            return f"{actual.form} instead of {expected.form}"
        if expected.values is not None:
            scale = np.abs(expected.values[np.isfinite(expected.values)]).max(initial=0)
            if not np.allclose(actual.values, expected.values, 0, expected.tolerance * scale, equal_nan=True):
                return f"other values in {actual.form}"
    if len(cached.outputs) != len(plain.outputs):
        return f"{len(cached.outputs)} outputs instead of {len(plain.outputs)}"
    return None
