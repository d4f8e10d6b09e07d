"""Buffers accesses so that cache hits do not wait for the eviction policy to update."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from typing import TYPE_CHECKING

from ...eviction.policy import SupportsBatchHits

if TYPE_CHECKING:
    from ...eviction.policy import EvictionPolicy

# Flush after this many accesses. A flush delays the next request by 0.1 ms.
BUFFERED_MAX = 256


class AccessBuffer:
    """Batches accesses for an eviction policy. Call `flush` before any other operation on the policy."""

    def __init__(self, policy: EvictionPolicy[bytes], stored_keys: Container[bytes]) -> None:
        self.flush_listeners: list[Callable[[Sequence[bytes]], None]] = []
        """Called with each batch of keys after the policy has received it."""
        self._hits = policy.hit_many if isinstance(policy, SupportsBatchHits) else _make_batch_adapter(policy.hit)
        self._is_stored = stored_keys.__contains__
        self._pending: list[bytes] = []

    def record(self, keys: Iterable[bytes]) -> None:
        """Record accesses to `keys` in order, ignoring keys that are not in the store."""
        self.record_unchecked(filter(self._is_stored, keys))

    def record_unchecked(self, keys: Iterable[bytes]) -> None:
        """Record accesses to `keys`, which the caller guarantees are in the store."""
        self._pending.extend(keys)
        if len(self._pending) >= BUFFERED_MAX:
            self.flush()

    def flush(self) -> None:
        """Pass the buffered accesses to the eviction policy."""
        if self._pending:
            batch, self._pending = self._pending, []
            self._hits(batch)
            for listener in self.flush_listeners:
                listener(batch)


def _make_batch_adapter(hit: Callable[[bytes], None]) -> Callable[[Sequence[bytes]], None]:
    """Return a function that calls `hit` for each key in a batch."""
    return lambda keys: deque(map(hit, keys), maxlen=0).clear()
