"""Sorts this node's keys by position, one bounded window at a time.

The store is a hash table, so finding the keys in a range takes a pass over all of them. A window lets one pass serve
many pages. It belongs to one listing, so a later listing never sees an older snapshot.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from ....common.tasks import TaskSet, offload_if_large
from ....protocol.keys import DIGEST_BYTES
from ....protocol.links import label_encoder
from ....protocol.listing import POSITION_END, position_of

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from ...tiers.tiered_store import TieredStore

# The expected number of keys in a window, at 40 bytes each.
WINDOW_KEYS = 131_072
WINDOWS_MAX = 8
IDLE_S = 30.0


@dataclass(frozen=True, slots=True)
class SortedDigests:
    """Digests in the order of their positions."""

    positions: NDArray[np.int64]
    digests: NDArray[np.void]

    def select(self, start: int, stop: int, limit: int) -> tuple[list[tuple[int, bytes]], int]:
        """Return about `limit` positions and digests from `start` to `stop`, and the position at which they end."""
        first, last = self.positions.searchsorted([start, stop]).tolist()
        if last - first > limit:
            stop = int(self.positions[first + limit - 1]) + 1
            last = int(self.positions.searchsorted(stop))
        return list(zip(self.positions[first:last].tolist(), self.digests[first:last].tolist(), strict=True)), stop


@dataclass(slots=True)
class _Window:
    encoder: bytes
    start: int
    stop: int
    scan: asyncio.Task[SortedDigests]
    timer: asyncio.TimerHandle | None = None
    is_read: bool = False


class KeyWindows:
    """Finds the digests that have features or labels of an encoder on this node."""

    def __init__(self, store: TieredStore) -> None:
        self._store = store
        self._windows: dict[int, _Window] = {}  # By listing, in LRU order.
        self._tasks: TaskSet[SortedDigests] = TaskSet()

    async def select(
        self, listing: int, encoder: bytes, start: int, stop: int, limit: int, wait_s: float
    ) -> tuple[list[tuple[int, bytes]], int]:
        """Do what `SortedDigests.select` does. The result ends at `start` if the keys take longer than `wait_s`."""
        if (window := self._open(listing, encoder, start)) is None:
            await asyncio.sleep(wait_s)
            return [], start
        await asyncio.wait([window.scan], timeout=wait_s)
        if not window.scan.done() or window.scan.cancelled():
            return [], start
        window.is_read = True
        return window.scan.result().select(start, min(stop, window.stop), limit)

    def _open(self, listing: int, encoder: bytes, start: int) -> _Window | None:
        """Return the window that contains `start`, or None if there is no room for another."""
        window = self._windows.get(listing)
        if window is None and len(self._windows) >= WINDOWS_MAX:
            # Dropping an unread window could keep every listing from making progress.
            if (victim := next((other for other, each in self._windows.items() if each.is_read), None)) is None:
                return None
            self._drop(victim)
        if window is None or window.encoder != encoder or not window.start <= start < window.stop:
            self._drop(listing)
            encoders = encoder, label_encoder(encoder).digest
            count = sum(map(self._store.count_of, encoders))
            stop = min(POSITION_END, start + POSITION_END * WINDOW_KEYS // max(1, count))
            window = _Window(encoder, start, stop, self._tasks.start(self._scan(encoders, start, stop)))
        elif window.timer is not None:
            window.timer.cancel()
        self._windows.pop(listing, None)
        self._windows[listing] = window
        window.timer = asyncio.get_running_loop().call_later(IDLE_S, self._drop, listing)
        return window

    def _drop(self, listing: int) -> None:
        if (window := self._windows.pop(listing, None)) is not None:
            window.scan.cancel()
            if window.timer is not None:
                window.timer.cancel()

    async def _scan(self, encoders: tuple[bytes, ...], start: int, stop: int) -> SortedDigests:
        found, positions = bytearray(), bytearray()
        for encoder in filter(self._store.count_of, encoders):
            for keys in self._store.scan_keys(encoder):
                for key in keys:
                    if start <= (position := position_of(digest := key[:DIGEST_BYTES])) < stop:
                        found += digest
                        positions += position.to_bytes(8, "little")
                await asyncio.sleep(0)
        return await offload_if_large(len(found), _sort, positions, found)

    async def close(self) -> None:
        for listing in tuple(self._windows):
            self._drop(listing)
        await self._tasks.close()


def _sort(packed_positions: bytearray, packed_digests: bytearray) -> SortedDigests:
    """Sort the digests and drop adjacent repeats."""
    positions = np.frombuffer(packed_positions, "<i8")
    order = positions.argsort()
    digests = np.frombuffer(packed_digests, f"V{DIGEST_BYTES}")[order]
    words = digests.view(np.uint64).reshape(-1, DIGEST_BYTES // 8)
    is_new = np.ones(len(order), bool)
    is_new[1:] = (words[1:] != words[:-1]).any(axis=1)
    return SortedDigests(positions[order[is_new]], digests[is_new])
