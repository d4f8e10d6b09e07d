"""Buffers accesses so that cache hits do not wait for the eviction policy to update."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from typing import TYPE_CHECKING

from ...eviction.policy import Together

if TYPE_CHECKING:
    from ...eviction.policy import EvictionPolicy

# Flush after this many accesses. A flush delays the next request by 0.1 ms.
NOTED_MAX = 256


class Uses:
    """Batches accesses for an eviction policy. Call `flush` before any other operation on the policy."""

    def __init__(self, policy: EvictionPolicy[bytes], held: Container[bytes]) -> None:
        self.on_told: Callable[[Sequence[bytes]], None] | None = None
        """Called with each batch of keys after the policy has received it."""
        self._hits = policy.hits if isinstance(policy, Together) else _one_by_one(policy.hit)
        self._is_held = held.__contains__
        self._noted: list[bytes] = []

    def note(self, keys: Iterable[bytes]) -> None:
        """Record accesses to `keys` in order, ignoring keys that are not in the store."""
        self.note_held(filter(self._is_held, keys))

    def note_held(self, keys: Iterable[bytes]) -> None:
        """Record accesses to `keys`, which the caller guarantees are in the store."""
        self._noted.extend(keys)
        if len(self._noted) >= NOTED_MAX:
            self.tell()

    def tell(self) -> None:
        """Pass the buffered accesses to the eviction policy."""
        if self._noted:
            batch, self._noted = self._noted, []
            self._hits(batch)
            if self.on_told is not None:
                self.on_told(batch)


def _one_by_one(hit: Callable[[bytes], None]) -> Callable[[Sequence[bytes]], None]:
    """Return a function that calls `hit` for each key in a batch."""
    return lambda keys: deque(map(hit, keys), maxlen=0).clear()
