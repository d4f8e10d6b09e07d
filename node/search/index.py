"""Similarity search over the features in this node's memory and on its disk.

The first query for an encoder builds its index, and each later one first indexes what has changed. A query shortlists
candidates from the index (`vectors.py`) and reranks them by their stored features. Large features are indexed
by the embeddings in their label records, where this node has those.

A query that filters by camera or time uses a separate index of the label records (`search_spaces.py`).

For features of 16 KiB or more, the index reads only their header, and takes the vector from a local label record with
the same stamp. Reranking allows for its float16 rounding. The ring places labels independently of features, so with
more than two members many features are still read, as are those without a dated label. Features that were evicted and
encoded again keep their stamp, so if another runtime gave them slightly different values, the label's vector can decide
a near tie.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, TypeAlias, TypeVar, cast

import numpy as np

from ...common.tasks import INLINE_BYTES_MAX, TaskSet, offload_if_large
from ...compat import aio
from ...protocol.keys import DIGEST_BYTES
from ...protocol.links import label_encoder
from ...protocol.payload import SUMMARY_BYTES
from ...protocol.pooling import Pooling, normalize
from ...protocol.probes import PROBE_DIGESTS
from .search_spaces import FeatureSpace, LabelSpace, select_sightings
from .vectors import Embeddings, VectorTable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Generator

    from numpy.typing import NDArray

    from ...protocol.labels import ImageLabel, LabelQuery
    from ..tiers.tiered_store import TieredStore
    from .vectors import RowFilter

# Indexes count against `--memory`, and together they may take this share of it.
MEMORY_SHARE = 7 / 8
# An index holds float32 vectors up to the first share, and codes of several bits per coordinate up to the second.
EXACT_SHARE, FINE_SHARE = 1 / 16, 1 / 4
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
BATCH_SIZE = 512
# A batch is decoded in chunks whose float32 vectors stay below the size at which malloc maps fresh pages.
CHUNK_BYTES = 240 * 1024
# Changes are indexed in rounds, because each round takes a pass over the table. If indexing falls behind by
# `PENDING_MAX` keys, the next query scans the store again.
ROUND_SIZE, PENDING_MAX = 8192, 65_536
# Smaller features are read as quickly as a label record and a header. A sample of each batch tells their size.
LARGE_FEATURES_BYTES = 16 * 1024
SIZE_SAMPLES = 8
LABEL_BATCH_SIZE = 64
# Rounding a unit vector to float16 moves it, and therefore any cosine, by at most 2^-11.
FLOAT16_MARGIN = 5e-4

_T = TypeVar("_T")
_Space: TypeAlias = FeatureSpace | LabelSpace


@dataclass(frozen=True, slots=True)
class SimilarityResult:
    """Digests and cosine similarities, best first, with the numbers of images compared and skipped."""

    found: list[tuple[bytes, float]]
    compared: int
    unread: int
    queried: int = 0
    """The number of other members that should have taken part."""
    responded: int = 0
    labels: dict[bytes, list[ImageLabel]] = field(default_factory=dict)
    is_opening: bool = False
    """For one node's result, whether its disk is still opening."""
    opening: list[str] = field(default_factory=list)
    """For the cluster's result, the names of those nodes."""
    own_labels: list[ImageLabel] = field(default_factory=list)
    """The labels of the query image, which is never among those found."""
    other_weights: bytes = b""
    """The digest of an encoder of the same name that has labeled images which the searched one lacks."""


class SimilarityIndex:
    """Builds, queries and drops the nearest-neighbor indexes of this node's entries."""

    def __init__(self, store: TieredStore, stamp_of: Callable[[bytes], int]) -> None:
        """`stamp_of` returns the stamp of the last write to a packed key."""
        self._stamp_of = stamp_of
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
        where: LabelQuery | None = None,
    ) -> SimilarityResult:
        """Return the `count` local images most similar to `query`, the embedding of `key`, excluding `key` itself.

        Waits up to `wait_s` for indexing to finish.
        """
        features = FeatureSpace(key[DIGEST_BYTES:], pooling, len(query))
        space = features if where is None else LabelSpace(features, self._stamp_of)
        select = None if where is None else partial(select_sightings, where)
        if self._store.disk_gate.is_readable and not self._store.count_of(space.encoder):
            return SimilarityResult([], 0, 0)
        started = asyncio.get_running_loop().time()
        index = self._get_index(space)
        unread = await index.catch_up(wait_s)
        is_opening = not self._store.disk_gate.is_readable
        ranked = await index.rank(normalize(query), count + 1, select, started + DEADLINE_FACTOR * wait_s)
        found = [match for match in ranked.found if match[0] != key[:DIGEST_BYTES]]
        return SimilarityResult(found[:count], ranked.compared, unread + ranked.unread, is_opening=is_opening)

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
        self._in_round = 0  # The number of digests that have left `_pending` but have not been read yet.
        self._unscanned = 0  # The estimated number that a scan has yet to add to `_pending`.
        self._needs_scan = True
        self._is_scanning = False
        self._overflow = 0  # The number of entries that did not fit.
        self._rows_when_full = 0
        self._update_task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._pause_at = 0.0

    def _create_table(self) -> VectorTable:
        capacity, count = self._store.memory.capacity_bytes, self._store.count_of(self._space.encoder)
        return VectorTable(self._space.dim, int(capacity * EXACT_SHARE), int(capacity * FINE_SHARE), count)

    def _is_stored(self, digest: bytes) -> bool:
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
        """Spend up to `wait_s` indexing all earlier changes, and return the number of entries left out.

        `rank` adds those of the current round. Clients wait while the sum falls, so it counts the entries still to be
        read. The table's size would not do, because an entry may have no row or several.
        """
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
        if self._is_scanning:
            return max(1, self._unscanned + len(self._pending) + len(self._failed) + self._overflow)
        if self._needs_scan or self._overflow:
            return max(1, stored - len(self.table))
        return len(self._failed) + (0 if is_current else len(self._pending))

    def _start_update(self) -> asyncio.Task[None]:
        if self._update_task is None or self._update_task.done():
            self._update_task = self._tasks.start(self._update())
        return self._update_task

    async def _update(self) -> None:
        if self._needs_scan:
            await self._store.disk_gate.wait_until_readable(None)
            self._needs_scan, self._is_scanning, self._overflow = False, True, 0
            self.table, self._pending, self._failed = self._create_table(), {}, []
            self._unscanned = self._store.count_of(self._space.encoder)
            for keys in self._store.scan_keys(self._space.encoder):
                self._unscanned = max(0, self._unscanned - len(keys))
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
            await self._run_in_slices(self.table.discard(changed))
        failed: list[bytes] = []
        digests = [digest for digest in changed if digest not in PROBE_DIGESTS]
        async for rows, entries in self._read_for_table(digests, failed):
            async with self._table_lock:
                if rejected := len(rows.digests) - self.table.add(rows, self._make_room()):
                    self._overflow += rejected
                    self._rows_when_full = len(self.table)
                self._in_round = max(1, self._in_round - entries)
        self._failed += failed[: PENDING_MAX - len(self._failed)]
        self._needs_scan |= len(self._failed) >= PENDING_MAX
        self._in_round = 0

    async def rank(
        self, query: NDArray[np.float32], count: int, select: RowFilter | None, deadline: float
    ) -> SimilarityResult:
        """Return the best `count` of the rows that `select` accepts, judging candidates by what is stored now."""
        async with self._table_lock:
            unread = self._in_round
            shortlist = await self._run_in_slices(self.table.shortlist(query, count, select))
        batch, failed = list[bytes](), list[bytes]()
        with suppress(TimeoutError):
            async with aio.timeout_at(deadline):
                while batch := shortlist.take_batch(BATCH_SIZE):
                    async for rows, _ in self._read(batch, failed):
                        shortlist.record(rows.digests, rows.compare(query, select))
        found = [(digest, cosine) for digest, cosine in shortlist.best.items() if self._is_stored(digest)]
        return SimilarityResult(found, shortlist.compared, unread + len({*failed, *batch}))

    async def _read_for_table(self, digests: list[bytes], failed: list[bytes]) -> AsyncIterator[tuple[Embeddings, int]]:
        """Do what `_read` does, but take the embeddings of large features from their label records if possible."""
        found: set[bytes] = set()
        for at in range(0, len(digests), BATCH_SIZE):
            async for rows in self._read_labels(digests[at : at + BATCH_SIZE]):
                self.table.margin = FLOAT16_MARGIN
                found.update(rows.digests)
                yield rows, len(rows.digests)
            await self._pause_if_due()
        async for chunk in self._read([digest for digest in digests if digest not in found], failed):
            yield chunk

    async def _read_labels(self, digests: list[bytes]) -> AsyncIterator[Embeddings]:
        """Yield the rows that local label records have for `digests`, unless their features are small."""
        store, space = self._store, self._space
        labels = label_encoder(space.encoder).digest
        if not isinstance(space, FeatureSpace) or not store.count_of(labels):
            return
        sizes = filter(None, (store.size_of(digest + space.encoder) for digest in digests))
        if max(islice(sizes, SIZE_SAMPLES), default=0) < LARGE_FEATURES_BYTES:
            return
        for at in range(0, len(digests), LABEL_BATCH_SIZE):
            batch = [digest for digest in digests[at : at + LABEL_BATCH_SIZE] if digest + labels in store]
            headers = await store.read_many([digest + space.encoder for digest in batch], SUMMARY_BYTES)
            records = await store.read_many([digest + labels for digest in batch])
            rows = space.extract_from_labels(batch, headers, records)
            if rows.digests:
                yield rows
            await self._pause_if_due()

    async def _read(self, digests: list[bytes], failed: list[bytes]) -> AsyncIterator[tuple[Embeddings, int]]:
        """Yield the rows for `digests` in chunks, each with the number of entries that it covers.

        Digests that are stored but unreadable are added to `failed`.
        """
        encoder, done, size = self._space.encoder, 0, BATCH_SIZE
        while batch := digests[done : done + size]:
            results = await self._store.read_many([digest + encoder for digest in batch])
            done += len(results)
            if len(entries := list(filter(None, results))) < len(batch):
                pairs = list(zip(batch, results, strict=False))
                failed += [digest for digest, data in pairs if not data and self._is_stored(digest)]
                batch = [digest for digest, data in pairs if data]
            entry_bytes = max(map(len, entries), default=1)
            size = max(1, min(BATCH_SIZE, INLINE_BYTES_MAX // entry_bytes))
            step = max(1, min(size, CHUNK_BYTES // (4 * self._space.dim)))
            for at in range(0, len(entries), step):
                chunk = slice(at, at + step)
                rows = await offload_if_large(entry_bytes, self._space.extract, batch[chunk], entries[chunk])
                yield rows, len(batch[chunk])
                await self._pause_if_due()
            await self._pause_if_due()

    async def _pause_if_due(self) -> None:
        now = asyncio.get_running_loop().time
        if now() >= self._pause_at:
            await asyncio.sleep(0)
            self._pause_at = now() + SLICE_S

    async def _run_in_slices(self, steps: Generator[None, None, _T]) -> _T:
        """Exhaust `steps`, letting other work run in between, and return its result."""
        while True:
            try:
                next(steps)
            except StopIteration as end:
                return cast("_T", end.value)
            await self._pause_if_due()

    def close(self) -> None:
        self._is_closed = True
        if self._update_task is not None:
            self._update_task.cancel()
