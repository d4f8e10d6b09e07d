"""Features with eagerly decoded values and lazy metadata, since most callers use only the array."""

from __future__ import annotations

from itertools import repeat
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from ...protocol.features import Features, copy_to_torch
from ...protocol.input_tensor import FloatType, cast_floats

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import numpy as np
    from numpy.typing import NDArray
    from torch import Tensor

_FLOAT_TYPES = tuple(FloatType)  # Indexing is faster than calling the enum.


class DecodedFeatures(Features):
    """Decoded features whose metadata is parsed on first access."""

    __slots__ = ("_index", "_load_metadata", "_types")

    if not TYPE_CHECKING:
        array = property(attrgetter("_array"), doc=Features.array.__doc__)  # This needs no Python frame.

    def __init__(
        self,
        array: NDArray[np.float32],
        load_metadata: Callable[[NDArray[np.float32], int], Features],
        index: int,
        types: Sequence[int],
    ) -> None:
        """Wrap `array`. `load_metadata(array, index)` must return the same features with all attributes set.

        `types[index]` is the value of their `FloatType`.
        """
        self._array = array
        self._load_metadata = load_metadata
        self._index = index
        self._types = types

    @property
    def tensor(self) -> Tensor:
        """A new torch tensor in the original dtype, which needs neither the metadata nor a second decoding."""
        kind = _FLOAT_TYPES[self._types[self._index]]
        return copy_to_torch(cast_floats(self.array, kind), kind)

    def __getattr__(self, name: str) -> Any:
        """Load the metadata when one of its attributes is first read."""
        if name not in Features.__slots__:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}", name=name, obj=self)
        assert self._array is not None
        features = self._load_metadata(self._array, self._index)
        for slot in Features.__slots__:
            if slot != "_array":
                setattr(self, slot, getattr(features, slot))
        return getattr(self, name)

    @classmethod
    def wrap_batch(
        cls,
        arrays: NDArray[np.float32],
        load_metadata: Callable[[NDArray[np.float32], int], Features],
        types: Sequence[int],
    ) -> list[Features]:
        """Wrap each item of a (count, tokens, dim) array."""
        batch: list[Any] = [*map(object.__new__, repeat(cls, len(arrays)))]
        for index, item in enumerate(batch):  # This avoids a Python call to `__init__` per item.
            features: DecodedFeatures = item
            features._array = arrays[index]
            features._load_metadata = load_metadata
            features._index = index
            features._types = types
        return batch
