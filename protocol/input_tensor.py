"""Feature tensors of shape (tokens, dim) in the dtype of the model that produced them.

Most current models compute in bfloat16, which numpy lacks. Its bits are carried as uint16 and tagged with `FloatType`.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from . import native
from .errors import InvalidValue

TOKENS_MAX = 65_536
DIM_MAX = 65_536
# Values processed per chunk: 1 MB as float32. A 196 × 768 tensor fits in one chunk, which takes 25% less time than two,
# and the extra memory stays small even for a 12-megapixel image.
CHUNK_VALUES = 1 << 18
EXACT_INTEGER_MAX = 2**24  # float32 represents every integer up to this magnitude.


class FloatType(IntEnum):
    """A model's compute dtype. The values are stored in the payload header."""

    FLOAT32 = 0
    FLOAT16 = 1
    BFLOAT16 = 2

    @property
    def label(self) -> str:
        """The name used by numpy and torch: `float32`, `float16` or `bfloat16`."""
        return self.name.lower()

    @property
    def itemsize(self) -> int:
        """The size of one value in bytes."""
        return 4 if self is FloatType.FLOAT32 else 2


class InputTensor(msgspec.Struct, frozen=True, eq=False):
    """Validated features. `values` is (tokens, dim) in float64, float32, float16 or bfloat16 (as uint16 bits).

    It may also hold integers or booleans, which payloads store as float32 and never quantize.
    """

    values: NDArray[Any]
    type: FloatType = FloatType.FLOAT32

    @classmethod
    def from_model_output(cls, array: NDArray[Any], type_: FloatType | None = None) -> InputTensor:
        """Validate one image's features like `from_array`, also accepting (dim,) and (1, tokens, dim)."""
        if array.ndim == 3:
            if len(array) != 1:
                raise InvalidValue(
                    f"features of shape {array.shape}: put each image's (tokens, width) under its own digest"
                )
            array = array[0]
        return cls.from_array(array[None, :] if array.ndim == 1 else array, type_)

    @classmethod
    def from_array(cls, array: NDArray[Any], type_: FloatType | None = None) -> InputTensor:
        """Validate and wrap a (tokens, dim) array. Pass `type_=BFLOAT16` for bfloat16 bits stored as uint16.

        Raises `InvalidValue` if the shape or dtype is not supported, or an integer does not fit float32.
        """
        if array.ndim != 2:
            hint = f": reshape to (1, {array.shape[0]})" if array.ndim == 1 else ""
            if array.ndim == 4 and len(array) == 1:  # A convolutional feature map.
                hint = ": convert a (1, channels, height, width) map with map.flatten(2)[0].T"
            raise InvalidValue(f"features of shape {array.shape}: expected (tokens, width){hint}")
        if type_ is not FloatType.BFLOAT16:
            if array.dtype.kind == "f" and array.dtype.itemsize <= 8:
                type_ = FloatType.FLOAT16 if array.dtype.itemsize == 2 else FloatType.FLOAT32
            else:
                _check_integers(array)
                type_ = FloatType.FLOAT32
        tokens, dim = array.shape
        if not (1 <= tokens <= TOKENS_MAX and 1 <= dim <= DIM_MAX):
            raise InvalidValue(f"features of shape {array.shape}: at most ({TOKENS_MAX}, {DIM_MAX}), at least (1, 1)")
        return cls(array, type_)

    @property
    def nbytes(self) -> int:
        return self.values.nbytes

    @property
    def tokens(self) -> int:
        """The number of token vectors."""
        return int(self.values.shape[0])

    @property
    def dim(self) -> int:
        """The number of channels per token."""
        return int(self.values.shape[1])

    @property
    def is_double(self) -> bool:
        """Whether the values are float64, which payloads store as float32."""
        return self.values.dtype.itemsize == 8 and self.values.dtype.kind == "f"

    @property
    def is_integer(self) -> bool:
        """Whether the values are integers or booleans."""
        return self.values.dtype.kind != "f" and self.type is FloatType.FLOAT32

    def contiguous(self) -> InputTensor:
        """Return this tensor in C order and native byte order, copying only if necessary."""
        if self.values.flags.c_contiguous and self.values.dtype.isnative:
            return self
        return InputTensor(np.ascontiguousarray(self.values, self.values.dtype.newbyteorder("=")), self.type)

    def rows(self, start: int, end: int) -> NDArray[Any]:
        """Return the tokens `[start:end]` as float32, or as float64 for float64 input. The result may be a view."""
        rows = self.values[start:end]
        if native.is_built and self.type is not FloatType.FLOAT32 and rows.flags.c_contiguous and rows.dtype.isnative:
            wide = np.empty(rows.shape, np.float32)
            native.convert(rows, self.type, wide, FloatType.FLOAT32)
            return wide
        if self.type is FloatType.BFLOAT16:
            return from_bfloat16(rows)
        return rows.astype(np.float64 if self.is_double else np.float32, copy=False)

    def array(self) -> NDArray[np.float32]:
        """Return all values as a C-contiguous float32 array. The result may be a view."""
        return np.ascontiguousarray(self.rows(0, self.tokens), np.float32)


def _check_integers(array: NDArray[Any]) -> None:
    """Raise `InvalidValue` unless `array` holds booleans, or integers that float32 represents exactly."""
    if array.dtype.kind not in "biu":
        raise InvalidValue(f"features of type {array.dtype}: expected float32, float16, bfloat16 or float64")
    if array.size and array.dtype.itemsize > 2 and max(int(array.max()), -int(array.min())) > EXACT_INTEGER_MAX:
        raise InvalidValue(
            f"features of type {array.dtype} beyond ±{EXACT_INTEGER_MAX} do not fit float32 exactly; "
            "store them in a note, or convert them to floats if they may be rounded"
        )


@dataclass(slots=True, eq=False)
class DecodedTensor:
    """Features already decoded to float32, together with the model's original dtype."""

    values: NDArray[np.float32]
    type: FloatType

    @property
    def tokens(self) -> int:
        """The number of token vectors."""
        return len(self.values)

    @property
    def dim(self) -> int:
        """The number of channels per token."""
        return int(self.values.shape[1])

    def array(self) -> NDArray[np.float32]:
        """Return the float32 values, shape (tokens, dim)."""
        return self.values

    def to_input_tensor(self) -> InputTensor:
        """Convert the values back to the model's original dtype."""
        return InputTensor(cast_floats(self.values, self.type), self.type)


def cast_floats(rows: NDArray[Any], kind: FloatType) -> NDArray[Any]:
    """Cast `rows` to the float type `kind`. bfloat16 is returned as uint16 bits."""
    if native.is_built and kind is not FloatType.FLOAT32 and rows.flags.c_contiguous and rows.dtype == np.float32:
        halves = np.empty(rows.shape, np.uint16)
        native.convert(rows, FloatType.FLOAT32, halves, kind)
        return halves if kind is FloatType.BFLOAT16 else halves.view(np.float16)
    if kind is FloatType.BFLOAT16:
        return to_bfloat16(rows)
    return rows.astype(np.float16 if kind is FloatType.FLOAT16 else np.float32, copy=False)


def from_bfloat16(bits: NDArray[Any]) -> NDArray[np.float32]:
    """Convert bfloat16 `bits`, which are the upper half of a float32, to float32."""
    # With a Python integer, numpy 1 would widen a 0-d array to 64 bits.
    wide: NDArray[np.float32] = (bits.astype(np.uint32) << np.uint32(16)).view(np.float32)
    return wide


def to_bfloat16(values: NDArray[Any]) -> NDArray[np.uint16]:
    """Round `values` to the nearest bfloat16, ties to even, and return the bits."""
    wide = values.astype(np.float32, copy=False).view(np.uint32)
    bits: NDArray[np.uint16] = ((wide + 0x7FFF + ((wide >> 16) & 1)) >> 16).astype(np.uint16)
    return bits


def token_chunks(tokens: int, dim: int) -> Iterator[tuple[int, int]]:
    """Yield (start, end) token ranges that split a tensor into chunks of at most `CHUNK_VALUES` values."""
    step = max(1, CHUNK_VALUES // dim)
    for start in range(0, tokens, step):
        yield start, min(start + step, tokens)


class _Scratch(threading.local):
    """Reusable per-thread scratch buffers.

    Fresh buffers would be mapped and unmapped on each call, which takes half the time of quantizing 196 × 768 values.
    """

    def __init__(self) -> None:
        self._arrays: dict[int, NDArray[np.float32]] = {}

    def array(self, slot: int, shape: tuple[int, ...]) -> NDArray[np.float32]:
        """Return an uninitialized float32 array that is valid until the next call with the same `slot`."""
        size = math.prod(shape)
        if size > CHUNK_VALUES:
            return np.empty(shape, np.float32)
        if slot not in self._arrays:
            self._arrays[slot] = np.empty(CHUNK_VALUES, np.float32)
        return self._arrays[slot][:size].reshape(shape)


scratch = _Scratch()
