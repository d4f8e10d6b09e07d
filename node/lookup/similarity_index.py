"""Similarity search over the features in this node's memory and on its disk.

Images are compared by the cosine similarity of their mean tokens. The first query for an encoder builds its index, and
later queries update it incrementally.

Images in a namespace are never returned. A key does not reveal its namespace, so only payloads that are marked as
searchable (`OpenKey`) are indexed.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...common.tasks import TaskSet, offload_if_large
from ...protocol.keys import DIGEST_BYTES
from .vectors import VectorTable

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from ...protocol.payload import Payload
    from ..store.tiered_store import TieredStore

# Each index may use this fraction of the memory tier's capacity, in addition to the tier. Further entries are skipped.
VECTORS_SHARE = 1 / 16
# The number of indexed encoders. The least recently queried one is evicted.
ENCODERS_MAX = 2
# All indexes are dropped after this long without a query.
IDLE_S = 600.0
# A query waits this long for indexing and then searches the partial index.
INDEXING_WAIT_S = 10.0
# Indexing yields to the event loop at this interval. A thread would delay requests twice as much, because it holds the
# GIL, especially on a busy device.
SLICE_S = 0.001
# Batch sizes for memory lookups and for disk reads, which compete with client requests.
MEMORY_BATCH_SIZE, CONCURRENT_READS = 64, 4
# If more keys than this change between two queries, the index is rebuilt.
CHANGED_MAX = 65_536
_CHANGES_PER_YIELD = 4096


@dataclass(frozen=True, slots=True)
class SimilarityResult:
    """Digests and cosine similarities, best first, with the numbers of images compared and not yet indexed."""

    found: list[tuple[bytes, float]]
    compared: int
    unread: int
    queried: int = 0
    """The number of other members queried."""
    responded: int = 0


@dataclass(slots=True)
class _EncoderIndex:
    """The mean tokens of one encoder's entries, and the keys that are waiting to be indexed."""

    vectors: VectorTable
    pending: dict[bytes, None] = field(default_factory=dict)
    is_listed: bool = False
    """Whether the initial scan of the store's keys has completed."""
    changed: dict[bytes, bool] = field(default_factory=dict)
    """Keys that were added or removed. True means that the key has been in memory since, so its value may be new."""
    indexing_task: asyncio.Task[None] | None = None
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while the vectors change, and while a thread compares them."""


class SimilarityIndex:
    """A lazily built nearest-neighbor index of this node's entries."""

    def __init__(self, store: TieredStore) -> None:
        self._store = store
        self._indexes: dict[bytes, _EncoderIndex] = {}  # Keyed by encoder digest, in LRU order.
        self._is_subscribed = False
        self._tasks: TaskSet[None] = TaskSet()
        self._idle: asyncio.TimerHandle | None = None

    async def search(
        self, key: bytes, mean: NDArray[np.float32], count: int, wait_s: float = INDEXING_WAIT_S
    ) -> SimilarityResult:
        """Return the `count` local images most similar to `mean`, the mean token of `key`, excluding `key` itself.

        Waits up to `wait_s` for indexing to finish.
        """
        encoder = key[DIGEST_BYTES:]
        if not self._store.count_of(encoder):
            return SimilarityResult([], 0, 0)
        index = self._get_index(encoder, len(mean))
        async with index.lock:
            await self._apply_changes(index)
        if index.indexing_task is None or index.indexing_task.done():
            index.indexing_task = self._tasks.start(self._index_pending(encoder, index))
        await asyncio.wait({index.indexing_task}, timeout=wait_s)
        async with index.lock:
            vectors = index.vectors
            found = await offload_if_large(vectors.nbytes, vectors.nearest, mean, count + 1)
        others = [(other[:DIGEST_BYTES], cosine) for other, cosine in found if other != key and other in self._store]
        return SimilarityResult(others[:count], len(vectors), len(index.pending))

    def _get_index(self, encoder: bytes, dim: int) -> _EncoderIndex:
        """Return the index of `encoder`, creating it if it is missing or its `dim` differs, and reset the idle timer.

        Above `ENCODERS_MAX` indexes, the least recently used one is dropped.
        """
        if not self._is_subscribed:
            self._store.add_change_listener(self._on_change)
            self._is_subscribed = True
        if self._idle is not None:
            self._idle.cancel()
        self._idle = asyncio.get_running_loop().call_later(IDLE_S, self._drop_all_indexes)
        index = self._indexes.get(encoder)
        if index is not None and index.vectors.dim != dim:
            self._drop(encoder)
            index = None
        self._indexes.pop(encoder, None)
        self._indexes[encoder] = index = index or _EncoderIndex(VectorTable(dim))
        while len(self._indexes) > ENCODERS_MAX:
            self._drop(next(iter(self._indexes)))
        return index

    def _list_keys(self, encoder: bytes) -> dict[bytes, None]:
        """Return the stored keys of `encoder` as an ordered set."""
        keys = self._store.keys()
        return {key: None for key in keys if key.endswith(encoder) and key in self._store}

    def _on_change(self, key: bytes) -> None:
        """Record that `key` may have been added, removed or moved. Above `CHANGED_MAX` changes, drop its index."""
        if (index := self._indexes.get(key[DIGEST_BYTES:])) is None:
            return
        index.changed[key] = index.changed.get(key, False) or self._store.peek(key) is not None
        if len(index.changed) > CHANGED_MAX:
            self._drop(key[DIGEST_BYTES:])

    async def _apply_changes(self, index: _EncoderIndex) -> None:
        """Remove deleted or overwritten keys from the index, and queue new ones for indexing."""
        changed, index.changed = index.changed, {}
        for number, (key, may_be_new) in enumerate(changed.items(), start=1):
            index.pending.pop(key, None)
            if may_be_new or key not in self._store:
                index.vectors.discard(key)
            if key in self._store and key not in index.vectors:
                index.pending[key] = None
            if number % _CHANGES_PER_YIELD == 0:
                await asyncio.sleep(0)

    async def _index_pending(self, encoder: bytes, index: _EncoderIndex) -> None:
        """Read the pending entries and add their mean tokens to the index, until it is full."""
        if not index.is_listed:
            index.pending |= await asyncio.to_thread(self._list_keys, encoder)
            index.is_listed = True
        vectors_max = int(self._store.memory.capacity_bytes * VECTORS_SHARE / 4 / index.vectors.dim)
        timed_out: list[bytes] = []
        now = asyncio.get_running_loop().time
        began = now()
        while index.pending and (free_rows := vectors_max - len(index.vectors)) > 0:
            payloads = await self._read_batch(index.pending, min(free_rows, MEMORY_BATCH_SIZE))
            for key, payload in payloads.items():
                mean = (
                    await offload_if_large(payload.nbytes, payload.mean)
                    if payload is not None and payload.is_open
                    else None
                )
                async with index.lock:
                    index.pending.pop(key, None)
                    if mean is not None and len(mean) == index.vectors.dim:
                        index.vectors.put(key, mean)
                if payload is None and key in self._store:
                    timed_out.append(key)
                if now() - began > SLICE_S:
                    await asyncio.sleep(0)
                    began = now()
        index.pending |= dict.fromkeys(timed_out)  # The disk was slow, so the next query retries these.

    async def _read_batch(self, pending: dict[bytes, None], count: int) -> dict[bytes, Payload | None]:
        """Read up to `count` pending entries from memory, or else a few from disk. Failed reads map to None."""
        keys = [key for key, _ in zip(pending, range(count), strict=False)]
        in_memory: dict[bytes, Payload | None] = {
            key: payload for key in keys if (payload := self._store.peek(key)) is not None
        }
        if in_memory:
            return in_memory
        disk_keys = keys[:CONCURRENT_READS]
        return dict(zip(disk_keys, await asyncio.gather(*map(self._store.read, disk_keys)), strict=True))

    def _drop(self, encoder: bytes) -> None:
        """Discard the index of `encoder` and cancel its indexing task."""
        index = self._indexes.pop(encoder)
        if index.indexing_task is not None:
            index.indexing_task.cancel()

    def _drop_all_indexes(self) -> None:
        for encoder in tuple(self._indexes):
            self._drop(encoder)

    async def close(self) -> None:
        """Cancel indexing and the idle timer."""
        if self._idle is not None:
            self._idle.cancel()
        await self._tasks.close()
