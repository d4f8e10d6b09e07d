"""Looks up many keys in memory, on disk, on peers and in the cloud, in that order. Batches never encode."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from ..inconclusive import ConcurrentWrite, InconclusiveMiss, retry_until_deadline
from ..peers.peers import FETCH_TIMEOUT_S
from ..store.tiered_store import CLOUD_TIMEOUT_S
from .results import FoundFeatures, LookupScope

if TYPE_CHECKING:
    from ...common.stats import Stats
    from ...protocol.keys import FeatureKey
    from ..eviction.policy import EvictionHints
    from ..peers.stream_ids import StreamIds
    from ..reachability import Reachability
    from ..store.tiered_store import TieredStore
    from ..validity.write_order import WriteOrder
    from ..writes.local_writer import LocalWriter
    from .batch_search import BatchSearch
    from .tier_reader import TierReader

# No more disk reads start after this time, because a hung disk would take this long for each one.
DISK_TIMEOUT_S = 2.0
# The minimum time allowed for peers, so that healthy ones do not appear hung. A LAN responds in a few milliseconds.
ROUND_S_MIN = 0.04
# The number of concurrent disk or cloud reads per request.
CONCURRENT_READS = 16


class InconclusiveBatch(InconclusiveMiss):
    """The lookup of the keys in `inconclusive` could not be completed. `found` has the hits among the others."""

    def __init__(
        self, cause: InconclusiveMiss, found: dict[FeatureKey, FoundFeatures], inconclusive: Sequence[FeatureKey]
    ) -> None:
        super().__init__(str(cause), is_persistent=cause.is_persistent)
        self.found = found
        self.inconclusive = inconclusive


class BatchLookup:
    """Performs multi-key lookups."""

    def __init__(
        self,
        reader: TierReader,
        *,
        store: TieredStore,
        search: BatchSearch,
        writer: LocalWriter,
        order: WriteOrder,
        streams: StreamIds,
        reachability: Reachability,
        now: Callable[[], float],
        stats: Stats,
    ) -> None:
        self._reader = reader
        self._store = store
        self._search = search
        self._writer = writer
        self._order = order
        self._streams = streams
        self._reachability = reachability
        self._now = now
        self._stats = stats

    async def get(
        self,
        keys: Sequence[FeatureKey],
        *,
        scope: LookupScope = LookupScope.ANY,
        min_fidelity: float = -1.0,
        stream: str | None = None,
        wait_s: float | None = None,
        has_fallback: bool = False,
    ) -> dict[FeatureKey, FoundFeatures]:
        """Return the features of the `keys` that are cached with at least `min_fidelity`, batching requests per peer.

        With `has_fallback`, only hits are counted, because the caller tries another encoder for the other keys.
        Raises `InconclusiveBatch` if nodes that may hold the remaining keys have not responded after `wait_s`.
        """
        unique = list(dict.fromkeys(keys))
        found: dict[FeatureKey, FoundFeatures] = {}
        pending: Sequence[FeatureKey] = unique
        hints = self._streams.eviction_hints(stream)
        # Return partial results by the deadline instead of waiting for a hung node.
        deadline = self._now() + wait_s if wait_s else math.inf

        async def attempt() -> None:
            nonlocal pending
            try:
                found.update(await self._search_tiers(pending, scope, min_fidelity, hints, deadline))
            except InconclusiveBatch as error:
                found.update(error.found)
                pending = error.inconclusive
                raise

        try:
            await retry_until_deadline(attempt, wait_s, self._now)
        except InconclusiveBatch as error:
            raise InconclusiveBatch(error, found, pending) from None
        finally:
            self._stats.requests += len(found if has_fallback else unique)
            for entry in found.values():
                self._stats.hits[entry.source] += 1
                self._stats.observer.on_hit(entry.payload)
        self._stats.misses += 0 if has_fallback else len(unique) - len(found)
        for key in unique:
            if key not in found:
                self._stats.observer.on_miss(key.packed)
        return {key: found[key] for key in unique if key in found}

    async def _search_tiers(
        self, keys: Sequence[FeatureKey], scope: LookupScope, min_fidelity: float, hints: EvictionHints, until: float
    ) -> dict[FeatureKey, FoundFeatures]:
        """Search each tier once and return the hits. Hits from peers are also stored locally.

        `until` is the deadline for peers, which get between `ROUND_S_MIN` and `FETCH_TIMEOUT_S`. Raises
        `InconclusiveBatch` if a miss is uncertain.
        """
        found = {key: entry for key in keys if (entry := self._reader.read_memory(key, min_fidelity)) is not None}
        stamps = {key: self._order.stamp_of(key) for key in keys if key not in found}
        on_disk = partial(self._reader.read_disk, min_fidelity=min_fidelity, hints=hints)
        was_read = await self._read_missing(keys, found, on_disk, DISK_TIMEOUT_S)
        missing = [key for key in keys if key not in found]
        errors = {key: self._reader.disk_miss_error(key, was_read=was_read) for key in missing}
        if scope is not LookupScope.LOCAL:
            error_before, started = self._reachability.miss_error(), self._now()
            deadline = min(started + FETCH_TIMEOUT_S, max(until, started + ROUND_S_MIN))
            fetched, peer_errors = await self._search.find(missing, deadline, min_fidelity)
            found |= fetched
            error = (
                error_before or self._reachability.miss_error()
            )  # Members may have become unreachable during the search.
            errors = {key: errors[key] or peer_errors.get(key, error) for key in missing}
            for entry in fetched.values():
                self._writer.store(entry.payload, started, cost_s=self._now() - started, hints=hints)
        if scope is LookupScope.ANY:
            in_cloud = partial(self._reader.read_cloud, min_fidelity=min_fidelity, hints=hints)
            await self._read_missing(keys, found, in_cloud, CLOUD_TIMEOUT_S)
            errors = {key: errors[key] or self._reader.cloud_miss_error(key) for key in missing}
        errors |= {key: ConcurrentWrite() for key in missing if self._order.stamp_of(key) != stamps[key]}
        inconclusive = {key: error for key, error in errors.items() if error is not None and key not in found}
        if inconclusive:
            raise InconclusiveBatch(next(iter(inconclusive.values())), found, list(inconclusive))
        return found

    async def _read_missing(
        self,
        keys: Sequence[FeatureKey],
        found: dict[FeatureKey, FoundFeatures],
        read: Callable[[FeatureKey], Awaitable[FoundFeatures | None]],
        timeout_s: float,
    ) -> bool:
        """Call `read` concurrently for keys that are not in `found`, and add the hits. Return False on timeout."""
        missing = [key for key in keys if key not in found]
        deadline = self._now() + timeout_s
        for start in range(0, len(missing), CONCURRENT_READS):
            if self._now() > deadline:
                return False
            batch = missing[start : start + CONCURRENT_READS]
            results = await asyncio.gather(*(read(key) for key in batch))
            found.update((key, entry) for key, entry in zip(batch, results, strict=True) if entry is not None)
        return True
