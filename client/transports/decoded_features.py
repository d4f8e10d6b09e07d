"""Features with eagerly decoded values and lazy metadata, since most callers use only the array."""

from __future__ import annotations

from itertools import repeat
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from ...protocol.features import Features

if TYPE_CHECKING:
    from collections.abc import Callable

    import numpy as np
    from numpy.typing import NDArray


class DecodedFeatures(Features):
    """Decoded features whose metadata is parsed on first access."""

    __slots__ = ("_index", "_load_metadata")

    if not TYPE_CHECKING:
        array = property(attrgetter("_array"), doc=Features.array.__doc__)  # This needs no Python frame.

    def __init__(
        self, array: NDArray[np.float32], load_metadata: Callable[[NDArray[np.float32], int], Features], index: int
    ) -> None:
        """Wrap `array`. `load_metadata(array, index)` must return the same features with all attributes set."""
        self._array = array
        self._load_metadata = load_metadata
        self._index = index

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
        cls, arrays: NDArray[np.float32], load_metadata: Callable[[NDArray[np.float32], int], Features]
    ) -> list[Features]:
        """Wrap each item of a (count, tokens, dim) array."""
        batch: list[Any] = [*map(object.__new__, repeat(cls, len(arrays)))]
        for index, item in enumerate(batch):  # This avoids a Python call to `__init__` per item.
            features: DecodedFeatures = item
            features._array, features._load_metadata, features._index = arrays[index], load_metadata, index
        return batch
