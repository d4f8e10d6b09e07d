"""Fetches predicted keys in the background, without delaying requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from ...common.tasks import Tasks
from .forecasts import Prefetcher
from .search import CLOUD_TIMEOUT_S, FETCH_TIMEOUT_S

if TYPE_CHECKING:
    from ..peers.peer_selector import Neighbourhood
    from ..store.tiers import Tiers
    from .keeping import Keeping

# Prefetching uses half of the disk's parallel reads and leaves the rest for requests.
FETCHES_MAX = 2


class Prefetching:
    """Runs the fetches that `PrefetchPlanner` proposes."""

    def __init__(
        self,
        store: Tiers,
        neighbourhood: Neighbourhood,
        keeping: Keeping,
        *,
        now: Callable[[], float],
        hour: Callable[[], int],
    ) -> None:
        """Use `hour` to read the current hour of day."""
        self._prefetcher: Prefetcher[bytes] = Prefetcher(store.memory.capacity_bytes)
        self._store = store
        self._neighbourhood = neighbourhood
        self._keeping = keeping
        self._now = now
        self._hour = hour
        self._places = asyncio.Semaphore(FETCHES_MAX)
        self._tasks: Tasks[None] = Tasks()

    def asked(self, stream: str, key: bytes) -> None:
        """Record a request and start prefetching the keys likely to follow. Call this before serving `key`."""
        for predicted, forecast in self._prefetcher.seen(
            stream, key, self._now(), self._hour(), self._store.memory.__contains__
        ):
            self._prefetcher.begun(predicted, forecast)
            self._tasks.start(self._bring(predicted))

    async def _bring(self, key: bytes) -> None:
        """Fetch `key` within the concurrency limit, and report the outcome to the planner."""
        nbytes = 0
        try:
            async with self._places:
                nbytes = await self._fetch(key)
        finally:
            self._prefetcher.came(key, nbytes, self._now())

    async def _fetch(self, key: bytes) -> int:
        """Load `key` into memory from disk, a peer or the cloud. Return its size in bytes, or 0 if it is not found.

        This does not count as a request or a hit. Only the key's replicas and peers that list it are queried.
        """
        started = self._now()
        payload = await self._store.get_from_disk(key)
        selector = self._neighbourhood
        for node in filter(
            selector.may_ask, [*selector.holders(key), *selector.believed(key)] if payload is None else ()
        ):
            reply = await selector.get(node, key, FETCH_TIMEOUT_S)
            payload = reply.payload if reply is not None else None
            if payload is not None and self._keeping.keep(payload, started, cost_s=self._now() - started):
                break
            payload = None
        if payload is None:
            payload = await self._store.get_from_cloud(key, CLOUD_TIMEOUT_S)
        return payload.nbytes if payload is not None else 0

    def resized(self, memory_bytes: int) -> None:
        """Update the planner after the memory tier has been resized."""
        self._prefetcher.memory_bytes = memory_bytes

    def counters(self) -> dict[str, Any]:
        """Return each predictor's outcomes for GET /v1/stats."""
        return {
            str(forecast): {**asdict(record), "pays": record.pays}
            for forecast, record in self._prefetcher.records.items()
        }

    async def close(self) -> None:
        """Cancel in-flight fetches."""
        await self._tasks.close()
