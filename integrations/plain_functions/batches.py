"""Splits and joins the inputs and results of a function that is cached with `batched=True`.

A list, array or tensor has one entry per input. A tuple, dict or dataclass in a result groups several such outputs.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import numpy as np

from ...client.call_keys.containers import take_apart
from ..memory_order import concatenate


class BatchError(Exception):
    """A value does not have the structure of a batch."""


def split_inputs(batch: Any) -> list[Any]:
    """Return a batch of one for each input in `batch`. Raises `BatchError` if it is not a batch."""
    if type(batch) not in (list, tuple) and not _is_array(batch):
        raise BatchError(f"batched=True needs a list, tuple, array or tensor, but got {type(batch).__name__}")
    return [batch[index : index + 1] for index in range(len(batch))]


def select_inputs(batch: Any, indices: list[int]) -> Any:
    """Return a batch of the same type that contains only the inputs at `indices`."""
    return batch[indices] if _is_array(batch) else type(batch)(batch[index] for index in indices)


def split_result(result: Any, count: int) -> list[Any]:
    """Return a batch of one for each of the `count` entries in `result`. Raises `BatchError` if that is impossible."""
    if result is None:
        return [None] * count
    if type(result) is list or _is_array(result):
        if len(result) == count:
            return split_inputs(result)
    elif not isinstance(result, set | frozenset) and (parts := take_apart(result)) is not None:
        container, children = parts
        columns = [split_result(child, count) for child in children]
        return [container.build([column[index] for column in columns]) for index in range(count)]
    raise BatchError("batched=True needs a result whose lists, arrays and tensors have one entry per input")


def join_results(results: Sequence[Any]) -> Any:
    """Concatenate results from `split_result`. Raises `BatchError` if their structures differ."""
    first, layout = results[0], _describe_layout(results[0])
    if all(_describe_layout(result) == layout for result in results):
        if first is None:
            return None
        if type(first) is list:
            return [entry for result in results for entry in result]
        if _is_array(first):
            return concatenate(results)
        if parts := [part for result in results if (part := take_apart(result))]:
            containers, rows = zip(*parts, strict=True)
            return containers[0].build([join_results(column) for column in zip(*rows, strict=True)])
    raise BatchError("the shape or type of an input's result depends on the rest of its batch")


def _describe_layout(value: Any) -> object:
    if _is_array(value):
        is_text = isinstance(value, np.ndarray) and value.dtype.kind == "U"  # Its dtype includes the longest length.
        return type(value), value.shape, is_text or str(value.dtype), str(getattr(value, "device", ""))
    return type(value) if (parts := take_apart(value)) is None else (parts[0], len(parts[1]))


def _is_array(value: Any) -> bool:
    if (torch := sys.modules.get("torch")) is not None and type(value) is torch.Tensor:
        return bool(value.layout is torch.strided and not value.is_nested and value.ndim)
    return type(value) in (np.ndarray, np.memmap) and value.ndim > 0
