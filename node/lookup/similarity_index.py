"""Similarity search over the features in this node's memory and on its disk.

The first query for an encoder builds its index, and each later one first indexes what has changed. A query shortlists
candidates from the index (`vectors.py`) and reranks them by their stored features.

Images in a namespace are never returned. A key does not reveal its namespace, so only payloads that are marked as
searchable (`OpenKey`) are indexed.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple, TypeVar, cast

import numpy as np

from ...common.tasks import INLINE_BYTES_MAX, TaskSet, offload_if_large
from ...compat import aio
from ...protocol import payload as payloads
from ...protocol.errors import CorruptPayload
from ...protocol.keys import DIGEST_BYTES
from ...protocol.pooling import Pooling, pool_payload
from .vectors import VectorTable, dot_rows, first_shortlist_size, next_shortlist_size, normalize

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Sequence

    from numpy.typing import NDArray

    from ..store.tiered_store import TieredStore

# Indexes count against `--memory`. Together they may take the first share, and each one's float32 vectors the second.
MEMORY_SHARE, EXACT_SHARE = 7 / 8, 1 / 16
# Above this many indexes, the least recently queried one is dropped.
INDEXES_MAX = 4
# An unused index is dropped. A large one takes longer to rebuild and is kept longer: a day for a million entries.
IDLE_S, IDLE_PER_ENTRY_S = 600.0, 0.1
# A query waits this long for indexing and then searches the partial index.
INDEXING_WAIT_S = 10.0
# Reranking ends at this multiple of the indexing wait, which is half of the caller's time.
DEADLINE_FACTOR = 1.8
# Work yields to the event loop at this interval. A thread would delay requests twice as much, because it holds the GIL.
SLICE_S = 0.002
BATCH_SIZE = 64
# Changes are indexed in rounds, because each round takes a pass over the table. If indexing falls behind by
# `PENDING_MAX` keys, the next query scans the store again.
ROUND_SIZE, PENDING_MAX = 8192, 65_536

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class SimilarityResult:
    """Digests and cosine similarities, best first, with the numbers of images compared and skipped."""

    found: list[tuple[bytes, float]]
    compared: int
    unread: int
    queried: int = 0
    """The number of other members that should have taken part."""
    responded: int = 0


class _Space(NamedTuple):
    """Identifies comparable embeddings. Unnamed features of one encoder digest may have several dimensions."""

    encoder: bytes
    pooling: Pooling
    dim: int


class SimilarityIndex:
    """Builds, queries and drops the nearest-neighbor indexes of this node's entries."""

    def __init__(self, store: TieredStore) -> None:
        self._store = store
        self._indexes: dict[_Space, _SpaceIndex] = {}  # In LRU order.
        self._idle_timers: dict[_Space, asyncio.TimerHandle] = {}
        self._is_subscribed = False
        self._memory_bytes = store.memory.capacity_bytes
        self._tasks: TaskSet[None] = TaskSet()

    @property
    def nbytes(self) -> int:
        return sum(index.table.nbytes for index in self._indexes.values())

    async def search(
        self,
        key: bytes,
        query: NDArray[np.float32],
        count: int,
        wait_s: float = INDEXING_WAIT_S,
        pooling: Pooling = "mean",
    ) -> SimilarityResult:
        """Return the `count` local images most similar to `query`, the embedding of `key`, excluding `key` itself.

        Waits up to `wait_s` for indexing to finish.
        """
        space = _Space(key[DIGEST_BYTES:], pooling, len(query))
        if self._store.is_disk_readable and not self._store.count_of(space.encoder):
            return SimilarityResult([], 0, 0)
        started = asyncio.get_running_loop().time()
        index = self._get_index(space)
        unread = await index.catch_up(wait_s)
        cosines, unranked = await index.rank(normalize(query), count + 1, started + DEADLINE_FACTOR * wait_s)
        cosines.pop(key[:DIGEST_BYTES], None)
        ranked = sorted(cosines.items(), key=lambda item: (-item[1], item[0]))
        found = ((digest, min(1.0, max(-1.0, cosine))) for digest, cosine in ranked if index.is_stored(digest))
        return SimilarityResult(list(islice(found, count)), len(index.table), unread + unranked)

    def _get_index(self, space: _Space) -> _SpaceIndex:
        """Return the index of `space`, creating it if necessary, and restart its idle timer."""
        if not self._is_subscribed:
            self._store.add_change_listener(self._on_change)
            self._store.memory.add_overhead(lambda: self.nbytes)
            self._is_subscribed = True
        if (index := self._indexes.pop(space, None)) is None:
            index = _SpaceIndex(self._store, space, self._tasks, lambda: self._make_room(space))
        else:
            self._idle_timers[space].cancel()
        self._indexes[space] = index
        idle_s = max(IDLE_S, IDLE_PER_ENTRY_S * self._store.count_of(space.encoder))
        self._idle_timers[space] = asyncio.get_running_loop().call_later(idle_s, self._drop, space)
        if len(self._indexes) > INDEXES_MAX:
            self._drop(next(iter(self._indexes)))
        return index

    def _make_room(self, space: _Space) -> int:
        """Drop less recently used indexes while all exceed their limit, and return the size allowed for `space`."""
        # The tier shrinks as indexes grow, so its current capacity would understate `--memory`.
        self._memory_bytes = max(self._memory_bytes, self._store.memory.capacity_bytes)
        bytes_max = int(self._memory_bytes * MEMORY_SHARE)
        for other in [other for other in self._indexes if other != space]:
            if self.nbytes > bytes_max:
                self._drop(other)
        return bytes_max

    def _on_change(self, key: bytes) -> None:
        for space, index in self._indexes.items():
            if key.endswith(space.encoder):
                index.record_change(key[:DIGEST_BYTES])

    def _drop(self, space: _Space) -> None:
        self._indexes.pop(space).close()
        self._idle_timers.pop(space).cancel()

    async def close(self) -> None:
        """Drop all indexes and wait for indexing to stop."""
        for space in tuple(self._indexes):
            self._drop(space)
        await self._tasks.close()


class _SpaceIndex:
    """Keeps a `VectorTable` in step with the store's entries of one space."""

    def __init__(self, store: TieredStore, space: _Space, tasks: TaskSet[None], make_room: Callable[[], int]) -> None:
        self._store = store
        self._space = space
        self._tasks = tasks
        self._make_room = make_room
        self.table = self._create_table()
        self._table_lock = asyncio.Lock()
        self._pending: dict[bytes, None] = {}  # Digests whose rows are missing or may be stale.
        self._failed: list[bytes] = []  # Digests that could not be read. The next query retries them.
        self._in_round = 0
        self._needs_scan = True
        self._is_scanning = False
        self._overflow = 0  # The number of entries that did not fit.
        self._rows_when_full = 0
        self._update_task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._entry_bytes = INLINE_BYTES_MAX  # A decaying maximum, which sizes the batches to read.

    def _create_table(self) -> VectorTable:
        exact_bytes = int(self._store.memory.capacity_bytes * EXACT_SHARE)
        fits = 4 * self._space.dim * self._store.count_of(self._space.encoder) <= exact_bytes
        return VectorTable(self._space.dim, exact_bytes if fits else 0)

    def is_stored(self, digest: bytes) -> bool:
        return digest + self._space.encoder in self._store

    def record_change(self, digest: bytes) -> None:
        """Note that an entry may have been added, replaced or removed."""
        if len(self._pending) >= PENDING_MAX:
            self._needs_scan = True
            return
        self._pending[digest] = None
        if len(self._pending) >= ROUND_SIZE and not self._needs_scan:
            self._start_update()

    async def catch_up(self, wait_s: float) -> int:
        """Spend up to `wait_s` indexing all earlier changes, and return the number of entries left out."""
        stored = self._store.count_of(self._space.encoder)
        self._needs_scan |= bool(self._overflow) and stored <= self._rows_when_full
        self._pending |= dict.fromkeys(self._failed)
        self._failed.clear()
        is_current = False
        with suppress(TimeoutError):
            async with aio.timeout(wait_s):
                if self._update_task is not None and not self._update_task.done():
                    await asyncio.wait({self._update_task})  # It may have begun before the latest changes.
                if not self._is_closed:
                    await asyncio.wait({self._start_update()})
                is_current = not self._is_closed
        if self._needs_scan or self._is_scanning or self._overflow:
            return max(1, stored - len(self.table))
        return len(self._failed) + (0 if is_current else len(self._pending))

    def _start_update(self) -> asyncio.Task[None]:
        if self._update_task is None or self._update_task.done():
            self._update_task = self._tasks.start(self._update())
        return self._update_task

    async def _update(self) -> None:
        if self._needs_scan:
            await self._store.wait_disk_readable(None)
            self._needs_scan, self._is_scanning, self._overflow = False, True, 0
            self.table, self._pending, self._failed = self._create_table(), {}, []
            for keys in self._store.scan_keys(self._space.encoder):
                self._pending |= dict.fromkeys(key[:DIGEST_BYTES] for key in keys)
                await (self._index_pending() if len(self._pending) >= ROUND_SIZE else asyncio.sleep(0))
        if self._pending:
            await self._index_pending()
        self._is_scanning = False

    async def _index_pending(self) -> None:
        """Replace the rows of all pending digests with what the store holds now."""
        async with self._table_lock:
            changed, self._pending = self._pending, {}
            self._in_round = len(changed)
            await _run_in_slices(self.table.discard(changed))
        remaining = iter(changed)
        while batch := list(islice(remaining, BATCH_SIZE)):
            digests, vectors, failed = await self._read(batch)
            self._failed += failed[: PENDING_MAX - len(self._failed)]
            self._needs_scan |= len(self._failed) >= PENDING_MAX
            async with self._table_lock:
                if rejected := len(digests) - self.table.add(digests, vectors, self._make_room()):
                    self._overflow += rejected
                    self._rows_when_full = len(self.table)
                self._in_round -= len(batch)

    async def rank(self, query: NDArray[np.float32], count: int, deadline: float) -> tuple[dict[bytes, float], int]:
        """Return exact cosines of the candidates for the best `count`, and the number of entries that were skipped."""
        cosines: dict[bytes, float] = {}
        size, skipped, unread = first_shortlist_size(count), 0, 0
        while size and not unread:
            async with self._table_lock:
                is_exact, skipped = self.table.is_exact, self._in_round
                shortlist = await _run_in_slices(self.table.shortlist(query, size))
            if is_exact and not self._needs_scan:
                cosines |= {digest: cosine for digest, cosine in shortlist.items() if digest not in self._pending}
            remaining = (digest for digest in shortlist if digest not in cosines)
            while batch := list(islice(remaining, BATCH_SIZE)):
                digests, vectors, failed = await self._read(batch, deadline)
                cosines.update(zip(digests, dot_rows(vectors, query).tolist(), strict=True))
                unread += len(failed)
            size = next_shortlist_size(size, shortlist, cosines, count)
        return cosines, skipped + unread

    async def _read(
        self, digests: Sequence[bytes], deadline: float | None = None
    ) -> tuple[list[bytes], NDArray[np.float32], list[bytes]]:
        """Return the searchable `digests`, their unit embeddings, and those that could not be read by `deadline`."""
        embeddings: dict[bytes, NDArray[np.float32]] = {}
        failed: list[bytes] = []
        done = 0
        with suppress(TimeoutError):
            async with aio.timeout_at(deadline):
                while done < len(digests):
                    batch = digests[done : done + min(BATCH_SIZE, max(1, INLINE_BYTES_MAX // self._entry_bytes))]
                    entries = await self._store.read_many([digest + self._space.encoder for digest in batch])
                    read = {digest: data for digest, data in zip(batch, entries, strict=True) if data is not None}
                    if sizes := [len(data) for data in read.values()]:
                        self._entry_bytes = max(self._entry_bytes // 2, *sizes)
                    embeddings |= await offload_if_large(sum(sizes), _pool_entries, read, self._space)
                    failed += [digest for digest in batch if digest not in read and self.is_stored(digest)]
                    done += len(batch)
                    await asyncio.sleep(0)
        vectors = np.array(list(embeddings.values()), np.float32).reshape(-1, self._space.dim)
        return list(embeddings), normalize(vectors), [*failed, *digests[done:]]

    def close(self) -> None:
        self._is_closed = True
        if self._update_task is not None:
            self._update_task.cancel()


def _pool_entries(entries: dict[bytes, memoryview], space: _Space) -> dict[bytes, NDArray[np.float32]]:
    """Return the embeddings of the serialized payloads that are intact, searchable and in `space`."""
    embeddings = {}
    for digest, data in entries.items():
        with suppress(CorruptPayload):
            payload = payloads.parse(data, digest + space.encoder)
            if payload.is_open and payload.dim == space.dim:
                embeddings[digest] = payload.array()[0] if payload.tokens == 1 else pool_payload(payload, space.pooling)
    return embeddings


async def _run_in_slices(steps: Generator[None, None, _T]) -> _T:
    """Exhaust `steps`, yielding to the event loop every `SLICE_S`, and return its result."""
    now = asyncio.get_running_loop().time
    while True:
        until = now() + SLICE_S
        try:
            while now() < until:
                next(steps)
        except StopIteration as end:
            return cast("_T", end.value)
        await asyncio.sleep(0)
