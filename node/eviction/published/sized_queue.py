"""A queue of keys that tracks their total size."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Generic

from ..policy import Key


class SizedQueue(Generic[Key]):
    """Holds keys and their sizes, oldest first. Operations take O(1) time."""

    __slots__ = ("_sizes", "size")

    def __init__(self) -> None:
        self._sizes: OrderedDict[Key, int] = OrderedDict()
        self.size = 0

    def __len__(self) -> int:
        return len(self._sizes)

    def __contains__(self, key: object) -> bool:
        return key in self._sizes

    def __iter__(self) -> Iterator[Key]:
        return iter(self._sizes)

    def push(self, key: Key, size: int) -> None:
        """Append a key that is not already queued."""
        self._sizes[key] = size
        self.size += size

    def move_to_end(self, key: Key) -> None:
        """Move `key` to the newest end of the queue."""
        self._sizes.move_to_end(key)

    def pop(self) -> tuple[Key, int]:
        """Remove the oldest key and return it with its size."""
        key, size = self._sizes.popitem(last=False)
        self.size -= size
        return key, size

    def remove(self, key: Key) -> int:
        """Remove `key` and return its size."""
        size = self._sizes.pop(key)
        self.size -= size
        return size

    def trim(self, size_max: float) -> None:
        """Drop the oldest keys until the rest is no larger than `size_max`."""
        while self.size > size_max:
            self.pop()

    def check(self) -> None:
        """Assert that `size` equals the sum of the entry sizes."""
        assert self.size == sum(self._sizes.values()), (self.size, sum(self._sizes.values()))
