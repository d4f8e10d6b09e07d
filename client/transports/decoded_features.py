"""Features with eagerly decoded values and lazy metadata, since most callers use only the array."""

from __future__ import annotations

from itertools import count, repeat
from typing import TYPE_CHECKING, Any

from ...protocol.features import Features

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    import numpy as np
    from numpy.typing import NDArray


class Read(Features):
    """Decoded features whose metadata is parsed on first access."""

    __slots__ = ("_at", "_described")

    def __init__(
        self, array: NDArray[np.float32], described: Callable[[NDArray[np.float32], int], Features], at: int
    ) -> None:
        """Wrap `array`. `load_metadata(array, index)` must return the same features with all attributes set."""
        self._array = array
        self._described = described
        self._at = at

    def __getattr__(self, name: str) -> Any:
        """Load the metadata when one of its attributes is first read."""
        if name not in Features.__slots__:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}", name=name, obj=self)
        assert self._array is not None
        features = self._described(self._array, self._at)
        for slot in Features.__slots__:
            if slot != "_array":
                setattr(self, slot, getattr(features, slot))
        return getattr(self, name)


def each_read(
    arrays: NDArray[np.float32], described: Callable[[NDArray[np.float32], int], Features]
) -> Iterable[Features]:
    """Wrap each item of a (count, tokens, dim) array as `DecodedFeatures`, avoiding the cost of a Python loop."""
    return map(Read, arrays, repeat(described), count())
