"""Converts the features and notes that callers pass (numpy arrays, torch tensors or lists) to protocol types."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from ...protocol import notes
from ...protocol.errors import InvalidValue
from ...protocol.features import Features
from ...protocol.input_tensor import FloatType, InputTensor
from ...protocol.notes import Entry, NoteArray
from ...protocol.tensor_files import FEATURES_TENSOR

FeaturesLike: TypeAlias = Any
"""A numeric array of shape (tokens, dim), (1, tokens, dim) or (dim,).

It may be a numpy array, a torch tensor on any device, nested lists, or anything else that numpy can convert.
"""

_FLOAT32 = np.dtype(np.float32)


def convert_features(features: FeaturesLike, *, copy: bool = True) -> InputTensor:
    """Convert `features`, preserving its type. Raises `InvalidValue` if it is not numeric.

    Without `copy`, the result may share the caller's memory.
    """
    if isinstance(features, InputTensor):  # It was read from a file and needs no conversion.
        return features
    if type(features) is np.ndarray and features.dtype is _FLOAT32 and features.flags.carray:  # The usual case.
        return InputTensor.from_model_output(features.copy() if copy else features)
    array, is_bfloat16 = _to_numpy("features", features)
    if is_bfloat16:
        return InputTensor.from_model_output(np.array(array, np.uint16, order="C"), FloatType.BFLOAT16)
    if array.dtype.kind not in "fbiu":
        raise InvalidValue(f"features of type {array.dtype}: expected float32, float16, bfloat16 or float64")
    if array.dtype.itemsize > 8:
        array = array.astype(np.float64)
    array = array.astype(array.dtype.newbyteorder("="), order="C", copy=copy or not array.flags.aligned)
    return InputTensor.from_model_output(array)


def holds_integers(features: Features) -> bool:
    """Return whether `features` may have been stored as integers, which a client reads back as floats."""
    return features.fidelity == 1.0 and np.array_equal(features.array, np.rint(features.array))


def convert_encoder_output(result: object) -> tuple[InputTensor, dict[str, Entry]]:
    """Split the return value of a user's `encode` function into features and a note.

    Raises:
        InvalidValue: If `result` is neither an array nor a dict with a `features` entry.
    """
    if result is None:
        raise InvalidValue("encode= returned None: expected the features")
    if not isinstance(result, Mapping):
        return convert_features(result), {}
    if FEATURES_TENSOR not in result:
        raise InvalidValue(f"encode= returned a dict without {FEATURES_TENSOR!r}: {', '.join(map(repr, result))[:200]}")
    return convert_features(result[FEATURES_TENSOR]), convert_note(
        {name: value for name, value in result.items() if name != FEATURES_TENSOR}
    )


def convert_note(values: Mapping[str, object] | None) -> dict[str, Entry]:
    """Convert a caller's note to storable entries. Raises `InvalidValue` for an entry that cannot be stored."""
    entries: dict[str, Entry] = {}
    if values is None:
        return entries
    if not isinstance(values, Mapping):
        raise InvalidValue(f"note of type {type(values).__name__}: expected a dict of small arrays and strings")
    for name, value in values.items():
        if not isinstance(name, str):
            raise InvalidValue(f"note {name!a:.80}: the name must be a string")
        if name == FEATURES_TENSOR:
            raise InvalidValue(f"note {name!a}: this name is reserved for the features; choose another")
        if isinstance(value, str | NoteArray):
            entries[name] = notes.to_note_entry(name, value)
            continue
        array, is_bfloat16 = _to_numpy(f"note {name[:80]!a}", value)
        entries[name] = notes.to_note_entry(name, array)
        if is_bfloat16:
            entries[name] = NoteArray("BF16", list(array.shape), array.astype("<u2").tobytes())
    return entries


def _to_numpy(label: str, value: Any) -> tuple[NDArray[Any], bool]:
    """Convert `value` to a numpy array, and also return whether the array holds bfloat16 bit patterns as uint16.

    Raises:
        InvalidValue: If the conversion fails or would lose a mask. The message starts with `label`.
    """
    if isinstance(value, np.ma.MaskedArray):
        if np.ma.is_masked(value):
            raise InvalidValue(
                f"{label}: a masked array would lose its mask; pass array.filled(VALUE) and store the mask in a note"
            )
        value = value.data
    torch = sys.modules.get("torch")  # A caller that has a tensor has already imported torch.
    try:
        if torch is not None:
            if isinstance(value, list | tuple) and value and all(isinstance(item, torch.Tensor) for item in value):
                value = torch.stack(tuple(value))  # Models often return a batch as a sequence of tensors.
            if isinstance(value, torch.Tensor):
                return _torch_to_numpy(torch, value)
        array = np.asarray(value)
    except (TypeError, ValueError, RuntimeError) as error:  # A tensor nested in a list can also raise these.
        raise InvalidValue(f"{label}: {error}") from None
    if array.dtype.itemsize == 2 and array.dtype.name == "bfloat16":  # JAX uses this dtype. `name` is slow.
        return array.view(np.uint16), True
    return array, False


def _torch_to_numpy(torch: Any, value: Any) -> tuple[NDArray[Any], bool]:
    """Convert a dense torch tensor to numpy, and also return whether it holds bfloat16 bit patterns as uint16."""
    if value.layout is not torch.strided or value.is_nested or value.is_quantized or value.is_meta:
        raise ValueError("sparse, nested, quantized and meta tensors are not supported; pass tensor.to_dense()")
    tensor = value.detach().as_subclass(torch.Tensor).cpu().resolve_conj().resolve_neg().contiguous()
    if tensor.dtype is torch.bfloat16:
        return tensor.view(torch.int16).numpy().view(np.uint16), True
    try:
        return tensor.numpy(), False
    except TypeError:  # numpy has no equivalent dtype.
        raise TypeError(f"a tensor of {tensor.dtype}: convert it to float32, float16 or bfloat16 first") from None
