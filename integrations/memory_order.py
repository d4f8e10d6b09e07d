"""Finds and restores the order in which the axes of an array or tensor lie in memory.

`Tensor.view` works for one order and raises for another, so a hit needs the order of its miss. An order lists the axes
from the outermost to the innermost: a channels-last image has [0, 2, 3, 1].

Joining samples needs the place of the batch axis, which has length 1 in each. A sample that was cut from a batch shows
that place in its strides. In one that was computed alone, the axis may share the stride of another, and is *ambiguous*.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

# A restored sample is dense, so its strides no longer show that it was cut from a batch. Keyed by ID and axis.
_certain_axes: weakref.WeakValueDictionary[tuple[int, int], Any] = weakref.WeakValueDictionary()


class MemoryOrder(NamedTuple):
    axes: list[int]
    ambiguous: list[int]


def find_order(array: Any) -> MemoryOrder | None:
    """Return the order of `array`, or None if it is row-major."""
    strides = list(map(abs, _get_strides(array)))
    shape = array.shape
    # Of two axes with one stride, that of length 1 is the inner one. A broadcast axis has no place, so it stays put.
    placed = [axis for axis, stride in enumerate(strides) if stride]
    ranked = sorted(placed, key=lambda axis: (-strides[axis], shape[axis] == 1))
    if ranked == placed or 0 in shape:
        return None
    axes = list(range(len(shape)))
    for position, axis in zip(placed, ranked, strict=True):
        axes[position] = axis
    taken = {strides[axis] for axis in placed if shape[axis] > 1}
    tied = [axis for axis in placed if shape[axis] == 1 and strides[axis] in taken]
    return MemoryOrder(axes, [axis for axis in tied if (id(array), axis) not in _certain_axes])


def restore_order(array: Any, order: MemoryOrder) -> Any:
    """Return the values of `array` in `order`. Raises `ValueError` if that does not list each axis once."""
    if sorted(order.axes) != list(range(array.ndim)):
        raise ValueError(f"{order.axes} is no order of {array.ndim} axes")
    restored = _arrange(array, order.axes)
    for axis, length in enumerate(array.shape):
        if length == 1 and axis not in order.ambiguous:
            _certain_axes[id(restored), axis] = restored
    return restored


def concatenate(parts: Sequence[Any], axis: int = 0) -> Any:
    """Join arrays or tensors along `axis` into a new one, which has the order of the parts."""
    if isinstance(parts[0], np.ndarray):
        joined = np.concatenate(parts, axis)
    else:
        joined = sys.modules["torch"].cat(list(parts), axis)
    axes = list(range(joined.ndim))
    for order in filter(None, map(find_order, parts)):  # Row-major parts may come from entries without an order.
        axes = order.axes
        if axis not in order.ambiguous or len(parts) == 1:
            break
        axes.remove(axis)
        axes.insert(axis, axis)
    return _arrange(joined, axes)


def _arrange(array: Any, axes: list[int]) -> Any:
    """Return `array` if it is dense with its `axes` in this order, and otherwise such a copy."""
    is_numpy = isinstance(array, np.ndarray)
    strides = [0] * len(axes)
    stride = array.itemsize if is_numpy else 1
    for axis in reversed(axes):
        strides[axis] = stride
        stride *= array.shape[axis]
    if not stride or tuple(strides) == _get_strides(array):
        return array
    if is_numpy:
        return array.transpose(axes).copy().transpose(np.argsort(axes))
    return array.new_empty_strided(array.shape, strides).copy_(array)


def _get_strides(array: Any) -> tuple[int, ...]:
    return tuple(array.strides if isinstance(array, np.ndarray) else array.stride())
