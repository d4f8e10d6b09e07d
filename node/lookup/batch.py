"""Answers one request for the features of many images: from memory, then disk, other nodes, and the cloud.

Unlike a request for one image, it never encodes.
"""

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
    from ..peers.streams import Streams
    from ..store.tiers import Tiers
    from ..validity.write_order import WriteOrder
    from .here import Here
    from .keeping import Keeping
    from .search_many import SearchMany

# A request begins no further reads after so long: a hung disk would take this long for each.
DISK_TIMEOUT_S = 2.0
# Other nodes have at least this time, or healthy ones would seem to hang: a LAN answers in a few milliseconds.
ROUND_S_MIN = 0.04
# Keys of one request that are read from disk or cloud at a time.
READS_TOGETHER = 16


class SomeUnanswered(Unanswered):
    """For the keys in `unanswered`, some nodes that may have features have not answered. `found` has all others."""

    def __init__(
        self, why: Unanswered, found: dict[FeatureKey, FoundFeatures], unanswered: Sequence[FeatureKey]
    ) -> None:
        super().__init__(str(why), is_lasting=why.is_lasting)
        self.found = found
        self.unanswered = unanswered


class Batch:
    """Answers requests for many keys on one node."""

    def __init__(
        self,
        here: Here,
        *,
        store: Tiers,
        search: SearchMany,
        keeping: Keeping,
        order: WriteOrder,
        streams: Streams,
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
        """Those of `keys` that some node holds with at least `min_fidelity`; asks each holder once for all its keys.

        SomeUnanswered if, after `patience_s`, some nodes that may have the others have not answered.
        """
        unique = list(dict.fromkeys(keys))
        self._stats.requests += len(unique)
        found: dict[FeatureKey, FoundFeatures] = {}
        unanswered: Sequence[FeatureKey] = unique
        facts = self._streams.facts(stream)
        # The caller can use what is found by then, even if a hanging node would take longer.
        until = self._now() + patience_s if patience_s else math.inf

        async def ask() -> None:
            nonlocal unanswered
            try:
                found.update(await self._look(unanswered, reach, min_fidelity, facts, until))
            except SomeUnanswered as some:
                found.update(some.found)
                unanswered = some.unanswered
                raise

        try:
            await patiently(ask, patience_s, self._now)
        except SomeUnanswered as some:
            raise SomeUnanswered(some, found, unanswered) from None
        finally:
            for here in found.values():
                self._stats.hits[here.source] += 1
        self._stats.misses += len(unique) - len(found)
        return {key: found[key] for key in unique if key in found}

    async def _look(
        self, keys: Sequence[FeatureKey], reach: Reach, min_fidelity: float, facts: Facts, until: float
    ) -> dict[FeatureKey, FoundFeatures]:
        """Look everywhere once, on other nodes no longer than `until`. SomeUnanswered."""
        found = {key: here for key in keys if (here := self._here.in_memory(key, min_fidelity)) is not None}
        stamps = {key: self._order.stamp_of(key) for key in keys if key not in found}
        on_disk = partial(self._here.on_disk, min_fidelity=min_fidelity, facts=facts)
        is_read = await self._read_together(keys, found, on_disk, DISK_TIMEOUT_S)
        missing = [key for key in keys if key not in found]
        doubts = {key: self._here.disk_doubt(key, is_read=is_read) for key in missing}
        if reach is not Reach.LOCAL:
            doubt_before, started = self._doubt(), self._now()
            deadline = min(started + FETCH_TIMEOUT_S, max(until, started + ROUND_S_MIN))
            fetched, silent = await self._search.find(missing, deadline, min_fidelity)
            found |= fetched
            doubt = doubt_before or self._doubt()  # members may have been lost meanwhile
            doubts = {key: doubts[key] or silent.get(key, doubt) for key in missing}
            for here in fetched.values():
                self._keeping.keep(here.payload, started, cost_s=self._now() - started, facts=facts)
        if reach is Reach.ANY:
            in_cloud = partial(self._here.in_cloud, min_fidelity=min_fidelity, facts=facts)
            await self._read_together(keys, found, in_cloud, CLOUD_TIMEOUT_S)
            doubts = {key: doubts[key] or self._here.cloud_doubt(key) for key in missing}
        doubts |= {key: Overwritten() for key in missing if self._order.stamp_of(key) != stamps[key]}
        unanswered = {key: doubt for key, doubt in doubts.items() if doubt is not None and key not in found}
        if unanswered:
            raise SomeUnanswered(next(iter(unanswered.values())), found, list(unanswered))
        return found

    async def _read_together(
        self,
        keys: Sequence[FeatureKey],
        found: dict[FeatureKey, FoundFeatures],
        read: Callable[[FeatureKey], Awaitable[FoundFeatures | None]],
        timeout_s: float,
    ) -> bool:
        """Add those of `keys` that `found` lacks, `READS_TOGETHER` at a time; False when time ran out."""
        missing = [key for key in keys if key not in found]
        deadline = self._now() + timeout_s
        for at in range(0, len(missing), READS_TOGETHER):
            if self._now() > deadline:
                return False
            batch = missing[at : at + READS_TOGETHER]
            answers = await asyncio.gather(*(read(key) for key in batch))
            found.update((key, here) for key, here in zip(batch, answers, strict=True) if here is not None)
        return True
