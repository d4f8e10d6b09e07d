"""Looks up many keys in memory, on disk, on peers and in the cloud, in that order. Batches never encode."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from .found import FoundFeatures, Reach
from .search import CLOUD_TIMEOUT_S, FETCH_TIMEOUT_S
from .unanswered import Overwritten, Unanswered, patiently

if TYPE_CHECKING:
    from ...common.stats import Stats
    from ...protocol.keys import FeatureKey
    from ..eviction.policy import Facts
    from ..peers.stream_ids import StreamIds
    from ..store.tiers import Tiers
    from ..validity.write_order import WriteOrder
    from .here import Here
    from .keeping import Keeping
    from .search_many import SearchMany

# No more disk reads start after this time, because a hung disk would take this long for each one.
DISK_TIMEOUT_S = 2.0
# The minimum time allowed for peers, so that healthy ones do not appear hung. A LAN responds in a few milliseconds.
ROUND_S_MIN = 0.04
# The number of concurrent disk or cloud reads per request.
READS_TOGETHER = 16


class SomeUnanswered(Unanswered):
    """The lookup of the keys in `inconclusive` could not be completed. `found` has the hits among the others."""

    def __init__(
        self, why: Unanswered, found: dict[FeatureKey, FoundFeatures], unanswered: Sequence[FeatureKey]
    ) -> None:
        super().__init__(str(why), is_lasting=why.is_lasting)
        self.found = found
        self.unanswered = unanswered


class Batch:
    """Performs multi-key lookups."""

    def __init__(
        self,
        here: Here,
        *,
        store: Tiers,
        search: SearchMany,
        keeping: Keeping,
        order: WriteOrder,
        streams: StreamIds,
        doubt: Callable[[], Unanswered | None],
        now: Callable[[], float],
        stats: Stats,
    ) -> None:
        self._here = here
        self._store = store
        self._search = search
        self._keeping = keeping
        self._order = order
        self._streams = streams
        self._doubt = doubt
        self._now = now
        self._stats = stats

    async def get(
        self,
        keys: Sequence[FeatureKey],
        *,
        reach: Reach = Reach.ANY,
        min_fidelity: float = -1.0,
        stream: str | None = None,
        patience_s: float | None = None,
    ) -> dict[FeatureKey, FoundFeatures]:
        """Return the features of the `keys` that are cached with at least `min_fidelity`, batching requests per peer.

        Raises `InconclusiveBatch` if nodes that may hold the remaining keys have not responded after `wait_s`.
        """
        unique = list(dict.fromkeys(keys))
        self._stats.requests += len(unique)
        found: dict[FeatureKey, FoundFeatures] = {}
        pending: Sequence[FeatureKey] = unique
        facts = self._streams.facts(stream)
        # Return partial results by the deadline instead of waiting for a hung node.
        deadline = self._now() + patience_s if patience_s else math.inf

        async def attempt() -> None:
            nonlocal pending
            try:
                found.update(await self._look(pending, reach, min_fidelity, facts, deadline))
            except SomeUnanswered as error:
                found.update(error.found)
                pending = error.unanswered
                raise

        try:
            await patiently(attempt, patience_s, self._now)
        except SomeUnanswered as error:
            raise SomeUnanswered(error, found, pending) from None
        finally:
            for entry in found.values():
                self._stats.hits[entry.source] += 1
        self._stats.misses += len(unique) - len(found)
        return {key: found[key] for key in unique if key in found}

    async def _look(
        self, keys: Sequence[FeatureKey], reach: Reach, min_fidelity: float, facts: Facts, until: float
    ) -> dict[FeatureKey, FoundFeatures]:
        """Search each tier once, waiting for peers until `until`. Raises `InconclusiveBatch` if a miss is uncertain."""
        found = {key: entry for key in keys if (entry := self._here.in_memory(key, min_fidelity)) is not None}
        stamps = {key: self._order.stamp_of(key) for key in keys if key not in found}
        on_disk = partial(self._here.on_disk, min_fidelity=min_fidelity, facts=facts)
        was_read = await self._read_together(keys, found, on_disk, DISK_TIMEOUT_S)
        missing = [key for key in keys if key not in found]
        errors = {key: self._here.disk_doubt(key, is_read=was_read) for key in missing}
        if reach is not Reach.LOCAL:
            error_before, started = self._doubt(), self._now()
            deadline = min(started + FETCH_TIMEOUT_S, max(until, started + ROUND_S_MIN))
            fetched, peer_errors = await self._search.find(missing, deadline, min_fidelity)
            found |= fetched
            error = error_before or self._doubt()  # Members may have become unreachable during the search.
            errors = {key: errors[key] or peer_errors.get(key, error) for key in missing}
            for entry in fetched.values():
                self._keeping.keep(entry.payload, started, cost_s=self._now() - started, facts=facts)
        if reach is Reach.ANY:
            in_cloud = partial(self._here.in_cloud, min_fidelity=min_fidelity, facts=facts)
            await self._read_together(keys, found, in_cloud, CLOUD_TIMEOUT_S)
            errors = {key: errors[key] or self._here.cloud_doubt(key) for key in missing}
        errors |= {key: Overwritten() for key in missing if self._order.stamp_of(key) != stamps[key]}
        inconclusive = {key: error for key, error in errors.items() if error is not None and key not in found}
        if inconclusive:
            raise SomeUnanswered(next(iter(inconclusive.values())), found, list(inconclusive))
        return found

    async def _read_together(
        self,
        keys: Sequence[FeatureKey],
        found: dict[FeatureKey, FoundFeatures],
        read: Callable[[FeatureKey], Awaitable[FoundFeatures | None]],
        timeout_s: float,
    ) -> bool:
        """Call `read` concurrently for keys that are not in `found`, and add the hits. Return False on timeout."""
        missing = [key for key in keys if key not in found]
        deadline = self._now() + timeout_s
        for start in range(0, len(missing), READS_TOGETHER):
            if self._now() > deadline:
                return False
            batch = missing[start : start + READS_TOGETHER]
            results = await asyncio.gather(*(read(key) for key in batch))
            found.update((key, entry) for key, entry in zip(batch, results, strict=True) if entry is not None)
        return True
