"""Features that were decoded when they were read. What fewer programs ask of them is worked out when they do."""

from __future__ import annotations

from itertools import count, repeat
from typing import TYPE_CHECKING, Any

from ...protocol.features import Features

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    import numpy as np
    from numpy.typing import NDArray


class Read(Features):
    """Features whose array is there."""

    __slots__ = ("_at", "_described")

    def __init__(
        self, array: NDArray[np.float32], described: Callable[[NDArray[np.float32], int], Features], at: int
    ) -> None:
        """`described` gives the features with all that there is to know, from `array` and `at`."""
        self._array = array
        self._described = described
        self._at = at

    def __getattr__(self, name: str) -> Any:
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
    """The features whose arrays are parts of `arrays`, in order; without a loop in Python, which takes longer."""
    return map(Read, arrays, repeat(described), count())
