"""Sorts this node's keys by position, one bounded window at a time.

The store is a hash table, so finding the keys in a range takes a pass over all of them. A window lets one pass serve
many pages. It also follows the store from then on, because an entry may move here from a member that leaves, and would
otherwise be listed by neither.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np

from ...common.tasks import TaskSet, offload_if_large
from ...protocol.keys import DIGEST_BYTES
from ...protocol.links import label_encoder
from ...protocol.listing import POSITION_END, PREFIX_BYTES, position_of
from ..tiers.tier import in_batches

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from numpy.typing import NDArray

    from ...protocol.messages import ListEntries
    from ..tiers.tiered_store import TieredStore

# The expected number of keys in a window, at 40 bytes each. One that reaches twice as many is cut back to this.
WINDOW_KEYS = 131_072
WINDOWS_MAX = 8
# A window is scanned again once this many of its digests have changed, at about 150 bytes each.
CHANGES_MAX = 32_768
IDLE_S = 30.0


@dataclass(frozen=True, slots=True)
class SortedDigests:
    """Digests in the order of their positions, up to the position `stop`."""

    positions: NDArray[np.int64]
    digests: NDArray[np.void]
    stop: int

    def select(self, start: int, stop: int, limit: int) -> tuple[list[tuple[int, bytes]], int]:
        """Return about `limit` positions and digests from `start` to `stop`, and the position at which they end."""
        stop = min(stop, self.stop)
        first, last = self.positions.searchsorted([start, stop]).tolist()
        if last - first > limit:
            stop = int(self.positions[first + limit - 1]) + 1
            last = int(self.positions.searchsorted(stop))
        return list(zip(self.positions[first:last].tolist(), self.digests[first:last].tolist(), strict=True)), stop


class _Changes:
    """The digests that have been added to or removed from the range of a window since its scan began."""

    def __init__(self, request: ListEntries, stop: int) -> None:
        self.has_overflowed = False
        self._prefixes = set(request.prefixes)
        self._encoders = _encoders_of(request)
        self._start = request.start
        self._stop = stop
        self._positions: dict[bytes, int] = {}

    def record(self, key: bytes) -> None:
        if self.has_overflowed or not self._is_wanted(key):
            return
        digest = key[:DIGEST_BYTES]
        position = position_of(digest)
        if self._start <= position < self._stop:
            self._positions[digest] = position
            self.has_overflowed = len(self._positions) > CHANGES_MAX

    def _is_wanted(self, key: bytes) -> bool:
        if self._prefixes:
            return key[:PREFIX_BYTES] in self._prefixes
        return key[DIGEST_BYTES:] in self._encoders

    def select(self, start: int, stop: int) -> list[tuple[int, bytes]]:
        return [(position, digest) for digest, position in self._positions.items() if start <= position < stop]


@dataclass(slots=True)
class _Window:
    subject: tuple[bytes, ...]
    """Encoder digests, or else digest prefixes, for which one window serves all encoders."""
    start: int
    scan: asyncio.Task[SortedDigests]
    changes: _Changes
    timer: asyncio.TimerHandle | None = None
    is_read: bool = False

    def contains(self, position: int) -> bool:
        """Return whether `position` is in this window, whose end is known only after the scan."""
        if self.changes.has_overflowed:
            return False
        return position == self.start or (self.is_read and self.start < position < self.scan.result().stop)

    def select(self, start: int, stop: int, limit: int) -> tuple[list[tuple[int, bytes]], int]:
        """Return the first digests in a range with their positions, and the position at which the result ends.

        This includes the digests that have changed since the scan began, some of which may no longer be stored.
        """
        found, end = self.scan.result().select(start, stop, limit)
        if not (changed := self.changes.select(start, end)):
            return found, end
        found = sorted({*found, *changed})
        if len(found) > limit:
            end = found[limit - 1][0] + 1
        return [(position, digest) for position, digest in found if position < end], end


class KeyWindows:
    """Finds the digests that have features or labels of an encoder on this node, or that have certain prefixes."""

    def __init__(self, store: TieredStore) -> None:
        self._store = store
        self._windows: dict[int, _Window] = {}  # By listing, in LRU order.
        self._tasks: TaskSet[SortedDigests] = TaskSet()

    async def select(self, request: ListEntries, wait_s: float) -> tuple[list[tuple[int, bytes]], int]:
        """Return the first digests in the requested range with their positions, and the position at which they end.

        If the scan takes longer than `wait_s` or must be repeated, the result is empty and ends at `request.start`.
        """
        start = request.start
        if (window := self._open(request)) is None:
            await asyncio.sleep(wait_s)
            return [], start
        await asyncio.wait([window.scan], timeout=wait_s)
        if not window.scan.done() or window.scan.cancelled() or window.changes.has_overflowed:
            return [], start
        window.is_read = True
        return window.select(start, request.stop, request.limit)

    def _open(self, request: ListEntries) -> _Window | None:
        """Return the window that contains the requested start, or None if there is no room for another."""
        listing, subject = request.listing, request.prefixes or _encoders_of(request)
        window = self._windows.get(listing)
        if window is None and len(self._windows) >= WINDOWS_MAX:
            # Dropping an unread window could keep every listing from making progress.
            if (victim := next((other for other, each in self._windows.items() if each.is_read), None)) is None:
                return None
            self._drop(victim)
        if window is None or window.subject != subject or not window.contains(request.start):
            self._drop(listing)
            stop = self._estimate_stop(request)
            changes = _Changes(request, stop)
            self._store.add_change_listener(changes.record)
            window = _Window(subject, request.start, self._tasks.start(self._scan(request, stop)), changes)
        elif window.timer is not None:
            window.timer.cancel()
        self._windows.pop(listing, None)
        self._windows[listing] = window
        window.timer = asyncio.get_running_loop().call_later(IDLE_S, self._drop, listing)
        return window

    def _drop(self, listing: int) -> None:
        if (window := self._windows.pop(listing, None)) is not None:
            window.scan.cancel()
            self._store.remove_change_listener(window.changes.record)
            if window.timer is not None:
                window.timer.cancel()

    def _estimate_stop(self, request: ListEntries) -> int:
        """Return the position at which a new window should end, so that it holds about `WINDOW_KEYS` keys."""
        if request.prefixes:
            return POSITION_END
        count = sum(map(self._store.count_of, _encoders_of(request)))
        return min(POSITION_END, request.start + POSITION_END * WINDOW_KEYS // max(1, count))

    async def _scan(self, request: ListEntries, stop: int) -> SortedDigests:
        if request.prefixes:
            return await _collect(self._find_prefixes(request.prefixes), request.start, stop)
        batches = chain.from_iterable(map(self._store.scan_keys, filter(self._store.count_of, _encoders_of(request))))
        return await _collect(batches, request.start, stop)

    def _find_prefixes(self, prefixes: tuple[bytes, ...]) -> Iterator[list[bytes]]:
        """Yield the digests with one of `prefixes` in batches, without creating an object for each key on disk."""
        wanted, words = set(prefixes), np.sort(np.frombuffer(b"".join(prefixes), np.uint32))
        disk = self._store.disk
        # `scan_sizes` can miss a key whose write is queued. Those are what a scan for no encoder yields.
        queued = () if disk is None else disk.tier.scan(encoders=())
        for keys in chain(in_batches(self._store.memory.keys()), queued):
            yield [key[:DIGEST_BYTES] for key in keys if key[:PREFIX_BYTES] in wanted]
        for batch in () if disk is None else disk.tier.scan_sizes():
            heads = batch.digests.view(np.uint32)[:, 0]  # (count, 4) of 64 bits to (count,) of 32
            is_match = words.take(words.searchsorted(heads), mode="clip") == heads
            yield [digest.tobytes() for digest in batch.digests[is_match]]

    async def close(self) -> None:
        for listing in tuple(self._windows):
            self._drop(listing)
        await self._tasks.close()


def _encoders_of(request: ListEntries) -> tuple[bytes, ...]:
    """Return the digests of the requested encoder and of its labels. A filter needs only the labels."""
    labels = label_encoder(request.encoder).digest
    return (request.encoder, labels) if request.where is None else (labels,)


async def _collect(batches: Iterable[list[bytes]], start: int, stop: int) -> SortedDigests:
    """Sort the digests in `batches` of keys or digests, from the position `start` to at most `stop`."""
    found, positions = bytearray(), bytearray()
    for keys in batches:
        for key in keys:
            if start <= (position := position_of(digest := key[:DIGEST_BYTES])) < stop:
                found += digest
                positions += position.to_bytes(8, "little")
        if len(found) > 2 * WINDOW_KEYS * DIGEST_BYTES:  # Invented digests may all have the same prefix.
            window = await offload_if_large(len(found), _sort, positions, found, stop)
            if len(window.positions) > WINDOW_KEYS:
                stop = int(window.positions[WINDOW_KEYS])
            found, positions = (
                bytearray(window.digests[:WINDOW_KEYS].data),
                bytearray(window.positions[:WINDOW_KEYS].data),
            )
        await asyncio.sleep(0)
    return await offload_if_large(len(found), _sort, positions, found, stop)


def _sort(packed_positions: bytearray, packed_digests: bytearray, stop: int) -> SortedDigests:
    """Sort the digests and drop adjacent repeats."""
    positions = np.frombuffer(packed_positions, "<i8")
    order = positions.argsort()
    digests = np.frombuffer(packed_digests, f"V{DIGEST_BYTES}")[order]
    words = digests.view(np.uint64).reshape(-1, DIGEST_BYTES // 8)
    is_new = np.ones(len(order), bool)
    is_new[1:] = (words[1:] != words[:-1]).any(axis=1)
    return SortedDigests(positions[order[is_new]], digests[is_new], stop)
