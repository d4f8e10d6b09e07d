"""Splits the result of a batch into the results of its samples, and joins them again.

A layout says where the samples lie. It is made of plain lists, so that it can be cached:

    ["axis", axis, length, weight]   a tensor in which a sample of that weight has that length
    ["items"]                        a list or tuple with one tensor per sample, or per group of samples
    ["fields", layouts]              a container whose children each hold all samples
    ["none"]                         None
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any, TypeAlias

import torch
from torch import Tensor

from ...client.call_keys.containers import take_apart
from ..memory_order import concatenate
from .inputs import Batch

Layout: TypeAlias = list[Any]


class LayoutMismatch(Exception):
    """The samples do not lie where they were expected, so the batch must be treated as a whole."""


def infer_layout(whole: Any, last: Any, batch: Batch) -> Layout:
    """Return the layout in which `last`, the result of the last sample alone, occurs in the result of `batch`."""
    if whole is None and last is None:
        return ["none"]
    candidates: list[Layout] = [["items"]]
    if isinstance(last, Tensor):
        candidates = [["axis", axis, length, batch.weights[-1]] for axis, length in enumerate(last.shape)]
    for layout in candidates:
        try:
            if is_close(split_result(whole, layout, batch)[-1], last):
                return layout
        except LayoutMismatch:
            continue
    return ["fields", [infer_layout(a, b, batch) for a, b in _zip_children([whole, last])[1]]]


def split_result(result: Any, layout: Layout, batch: Batch) -> list[Any]:
    """Return the result of each sample in `batch`. Raises `LayoutMismatch` if `result` has another layout."""
    count = len(batch.samples)
    match layout:
        case ["none"] if result is None:
            return [None] * count
        case ["axis", axis, length, unit] if isinstance(result, Tensor) and axis < result.ndim and length:
            lengths = [weight * length // unit for weight in batch.weights]
            # With unequal masks or sizes, a matching total does not show where each sample ends.
            if sum(lengths) == result.shape[axis] and (length == 1 or unit > 1 or _have_same_metadata(batch)):
                return list(torch.split(result, lengths, axis))
        case ["items"] if type(result) in (list, tuple) and all(isinstance(item, Tensor) for item in result):
            if batch.groups is None and len(result) == count:
                return [type(result)([item]) for item in result]
            if batch.groups is not None and len(result) == len(batch.groups) and all(item.ndim for item in result):
                length = sum(map(len, result)) // count
                if length and [len(item) for item in result] == [length * size for size in batch.groups]:
                    return [type(result)([piece]) for item in result if len(item) for piece in item.split(length)]
        case ["fields", layouts] if (parts := take_apart(result)) and len(parts[1]) == len(layouts):
            columns = [split_result(child, inner, batch) for child, inner in zip(parts[1], layouts, strict=True)]
            return [parts[0].build([column[index] for column in columns]) for index in range(count)]
    raise LayoutMismatch


def join_results(results: Sequence[Any], layout: Layout, batch: Batch) -> Any:
    """Return the result of `batch` from those of its samples. Raises `LayoutMismatch` if they do not fit together."""
    match layout:
        case ["none"] if all(result is None for result in results):
            return None
        case ["axis", axis, _, _] if all(isinstance(result, Tensor) for result in results):
            if len({(result.dtype, result.shape[:axis], result.shape[axis + 1 :]) for result in results}) == 1:
                return concatenate(results, axis)
        case ["items"]:
            container, columns = _zip_children(results)
            if len(columns) == 1:
                items = columns[0]
                if batch.groups is None:
                    return container.build([item.clone() for item in items])  # Repeated samples must not share memory.
                bounds = pairwise(accumulate(batch.groups, initial=0))
                return container.build([concatenate(items[start:end] or [items[0][:0]]) for start, end in bounds])
        case ["fields", layouts]:
            container, columns = _zip_children(results)
            if len(columns) == len(layouts):
                return container.build([join_results(*pair, batch) for pair in zip(columns, layouts, strict=True)])
    raise LayoutMismatch


def require_gradients(result: Any) -> Any:
    """Return a copy of `result` whose floating-point tensors require gradients, and may still be modified in place."""
    if isinstance(result, Tensor) and result.is_floating_point():
        return result.detach().requires_grad_().clone()
    if (parts := take_apart(result)) is None:
        return result
    container, children = parts
    return container.build([require_gradients(child) for child in children])


def is_close(a: Any, b: Any) -> bool:
    """Return whether two results differ by no more than the rounding that a different batch size causes."""
    if isinstance(a, Tensor) and isinstance(b, Tensor):
        if (a.shape, a.dtype) != (b.shape, b.dtype):
            return False
        if not a.is_floating_point():
            return torch.equal(a, b)
        tolerance = max(1e-4, 4 * torch.finfo(a.dtype).eps)
        a, b = a.cpu().double(), b.cpu().double()
        return bool(torch.dist(a, b) <= tolerance * torch.linalg.vector_norm(b) < torch.inf)
    try:
        return (a is None and b is None) or all(is_close(*pair) for pair in _zip_children([a, b])[1])
    except LayoutMismatch:
        return False


def _zip_children(values: Sequence[Any]) -> tuple[Any, list[tuple[Any, ...]]]:
    """Return the common structure of some containers, and their corresponding children."""
    parts = [part for value in values if (part := take_apart(value))]
    if len(parts) != len(values) or any((own, len(items)) != (parts[0][0], len(parts[0][1])) for own, items in parts):
        raise LayoutMismatch
    return parts[0][0], list(zip(*(children for _, children in parts), strict=True))


def _have_same_metadata(batch: Batch) -> bool:
    first = batch.samples[0]
    names = [name for name in batch.axes if not first[name].is_floating_point()]
    return all(torch.equal(sample[name], first[name]) for sample in batch.samples for name in names)
