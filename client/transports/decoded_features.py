"""Features with eagerly decoded values and lazy metadata, since most callers use only the array."""

from __future__ import annotations

from itertools import count, repeat
from typing import TYPE_CHECKING, Any

from ...protocol.features import Features

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    import numpy as np
    from numpy.typing import NDArray


class DecodedFeatures(Features):
    """Decoded features whose metadata is parsed on first access."""

    __slots__ = ("_index", "_load_metadata")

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


def wrap_batch(
    arrays: NDArray[np.float32], load_metadata: Callable[[NDArray[np.float32], int], Features]
) -> Iterable[Features]:
    """Wrap each item of a (count, tokens, dim) array as `DecodedFeatures`, avoiding the cost of a Python loop."""
    return map(DecodedFeatures, arrays, repeat(load_metadata), count())
