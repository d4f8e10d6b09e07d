"""A FIFO queue of pending disk writes that keeps only the latest write for each key."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice


@dataclass(slots=True, eq=False)
class PendingWrite:
    """A pending put, or a delete if `data` is None."""

    data: memoryview | None
    number: int
    was_accessed: bool = False
    """Whether the entry was accessed while queued."""

    @property
    def nbytes(self) -> int:
        """The size of the data, or 0 for a delete."""
        return len(self.data) if self.data is not None else 0


class PutQueue:
    """Numbers puts and deletes in arrival order and holds each until `mark_done` is called."""

    def __init__(self) -> None:
        self.nbytes = 0
        """The total size of the queued data."""
        self.last_number = 0
        """The number of the latest write."""
        self._puts: dict[bytes, PendingWrite] = {}

    def __len__(self) -> int:
        return len(self._puts)

    def __contains__(self, key: object) -> bool:
        return key in self._puts

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._puts)

    def get(self, key: object) -> PendingWrite | None:
        """Return the pending write for `key`, or None."""
        return self._puts.get(key)  # type: ignore[call-overload, no-any-return]

    def add(self, key: bytes, data: memoryview | None) -> None:
        """Queue a put, or a delete if `data` is None, replacing any pending write for `key`."""
        self.last_number += 1
        if (previous := self._puts.pop(key, None)) is not None:
            self.nbytes -= previous.nbytes
        self._puts[key] = put = PendingWrite(data, self.last_number)
        self.nbytes += put.nbytes

    def peek_batch(self, bytes_max: int, writes_max: int | None = None) -> list[tuple[bytes, PendingWrite]]:
        """Return the oldest writes, up to `bytes_max`, without removing them. The first write may exceed the limit."""
        batch: list[tuple[bytes, PendingWrite]] = []
        batch_bytes = 0
        for key, put in islice(self._puts.items(), writes_max):
            batch_bytes += put.nbytes
            if batch and batch_bytes > bytes_max:
                break
            batch.append((key, put))
        return batch

    def mark_done(self, key: bytes, put: PendingWrite) -> None:
        """Remove a completed write, unless a later write for `key` has replaced it."""
        if self._puts.get(key) is put:
            del self._puts[key]
            self.nbytes -= put.nbytes

    @property
    def completed_number(self) -> int:
        """The number up to which every write has completed or been superseded."""
        return next(iter(self._puts.values())).number - 1 if self._puts else self.last_number

    def clear(self) -> int:
        """Drop all pending writes and return how many of them were puts."""
        puts = sum(put.data is not None for put in self._puts.values())
        self._puts.clear()
        self.nbytes = 0
        return puts

    def check(self) -> None:
        """Assert that the bookkeeping agrees with the contents."""
        assert self.nbytes == sum(put.nbytes for put in self._puts.values())
        numbers = [put.number for put in self._puts.values()]
        assert numbers == sorted(numbers)
