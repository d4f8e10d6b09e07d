"""Turns what users give as features into what the client sends: numpy arrays, torch tensors, lists, and notes."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from ..protocol import notes
from ..protocol.errors import InvalidValue
from ..protocol.given import FloatType, Given
from ..protocol.notes import Entry, NoteArray
from ..protocol.tensor_files import FEATURES_TENSOR

FeaturesLike: TypeAlias = Any
"""An array of numbers (tokens, dim), perhaps with a batch axis of 1 before it, or one vector: of numpy, of torch in any
state, of whatever numpy makes an array of, or nested lists."""

# float32 holds every whole number up to here exactly.
_WHOLE_MAX = 2**24


def given(features: FeaturesLike) -> Given:
    """A private copy of `features` in their own type; InvalidValue for what is no array of numbers."""
    if isinstance(features, Given):  # read from a file
        return features
    array, is_bfloat16 = _array("features", features)
    if is_bfloat16:
        return Given.of_one_image(np.array(array, np.uint16, order="C"), FloatType.BFLOAT16)
    if array.dtype.kind in "biu":
        array = _whole(array)
    if array.dtype.kind != "f":
        raise InvalidValue(f"features of type {array.dtype}: expected float32, float16, bfloat16 or float64")
    if array.dtype.itemsize > 8:
        array = array.astype(np.float64)
    return Given.of_one_image(np.array(array, array.dtype.newbyteorder("="), order="C"))


def made(result: object) -> tuple[Given, dict[str, Entry]]:
    """The features and note that a user's own encoder returned: an array, or a dict with `features` and the note."""
    if result is None:
        raise InvalidValue("encode= returned None: expected the features")
    if not isinstance(result, Mapping):
        return given(result), {}
    if FEATURES_TENSOR not in result:
        raise InvalidValue(f"encode= returned a dict without {FEATURES_TENSOR!r}: {', '.join(map(repr, result))[:200]}")
    return given(result[FEATURES_TENSOR]), note({name: it for name, it in result.items() if name != FEATURES_TENSOR})


def note(given: Mapping[str, object] | None) -> dict[str, Entry]:
    """The note that a user gives beside features; InvalidValue names an entry that cannot be kept."""
    entries = {}
    if not isinstance(given, Mapping | None):
        raise InvalidValue(f"note of type {type(given).__name__}: expected a dict of small arrays and texts")
    for name, value in (given or {}).items():
        if not isinstance(name, str):
            raise InvalidValue(f"note {name!a:.80}: expected a text for its name")
        if name == FEATURES_TENSOR:
            raise InvalidValue(f"note {name!a}: that is what the features themselves are called")
        if isinstance(value, str | NoteArray):
            entries[name] = notes.entry(name, value)
            continue
        array, is_bfloat16 = _array(f"note {name[:80]!a}", value)
        entries[name] = notes.entry(name, array)
        if is_bfloat16:
            entries[name] = NoteArray("BF16", list(array.shape), array.astype("<u2").tobytes())
    return entries


def _array(what: str, value: Any) -> tuple[NDArray[Any], bool]:
    """`value` as a numpy array, and whether it holds the bits of bfloat16; InvalidValue calls it `what`."""
    if isinstance(value, np.ma.MaskedArray):
        if np.ma.is_masked(value):
            raise InvalidValue(
                f"{what}: a masked array: its mask would be lost; give array.filled(VALUE), and the mask in a note"
            )
        value = value.data
    torch = sys.modules.get("torch")  # without it, nothing is a tensor
    try:
        if torch is not None:
            if isinstance(value, list | tuple) and value and all(isinstance(one, torch.Tensor) for one in value):
                value = torch.stack(tuple(value))  # models return the images of a batch so
            if isinstance(value, torch.Tensor):
                return _array_of_torch(torch, value)
        array = np.asarray(value)
    except (TypeError, ValueError, RuntimeError) as error:  # also of a tensor deep in a list
        raise InvalidValue(f"{what}: {error}") from None
    if array.dtype.name == "bfloat16":  # as jax has it
        return array.view(np.uint16), True
    return array, False


def _array_of_torch(torch: Any, value: Any) -> tuple[NDArray[Any], bool]:
    if value.layout is not torch.strided or value.is_nested or value.is_quantized or value.is_meta:
        raise ValueError("a tensor that is sparse, nested, quantized or on meta: give a dense one, tensor.to_dense()")
    tensor = value.detach().as_subclass(torch.Tensor).cpu().resolve_conj().resolve_neg().contiguous()
    if tensor.dtype is torch.bfloat16:
        return tensor.view(torch.int16).numpy().view(np.uint16), True
    try:
        return tensor.numpy(), False
    except TypeError:  # numpy has no such type
        raise TypeError(f"a tensor of {tensor.dtype}: convert it to float32, float16 or bfloat16 first") from None


def _whole(array: NDArray[Any]) -> NDArray[np.float32]:
    """Whole numbers and truth values as float32, if that holds each exactly."""
    if array.size and array.dtype.itemsize > 2 and max(int(array.max()), -int(array.min())) > _WHOLE_MAX:
        raise InvalidValue(f"features of type {array.dtype} beyond ±{_WHOLE_MAX}: not all of them have a float32")
    return array.astype(np.float32)
