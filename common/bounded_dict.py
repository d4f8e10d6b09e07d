"""A dictionary that drops its oldest item to stay within a bound."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, TypeVar

_K = TypeVar("_K")
_V = TypeVar("_V")


class BoundedDict(OrderedDict[_K, _V]):
    """Holds up to `items_max` items. Reading a key or assigning to it again keeps its age, whereas `renew` resets it.

    An assignment costs a Python call, so the few tables that every hit uses are plain dictionaries.
    """

    def __init__(self, items_max: int) -> None:
        super().__init__()
        self._items_max = items_max

    def __setitem__(self, key: _K, value: _V) -> None:
        super().__setitem__(key, value)
        if len(self) > self._items_max:
            self.popitem(last=False)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._items_max,), None, None, iter(self.items())

    def renew(self, key: _K, value: _V) -> None:
        """Store `value` as the newest item."""
        self.pop(key, None)
        self[key] = value
