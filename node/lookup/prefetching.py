"""Fetches in the background the keys that the forecasts name. No request waits for it."""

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

# At a time: half of the disk's parallel reads, so that requests find room.
FETCHES_MAX = 2


class Prefetching:
    """The fetches under way, from the first request to `close`."""

    def __init__(
        self,
        store: Tiers,
        neighbourhood: Neighbourhood,
        keeping: Keeping,
        *,
        now: Callable[[], float],
        hour: Callable[[], int],
    ) -> None:
        """`hour`: the present hour of the day."""
        self._prefetcher: Prefetcher[bytes] = Prefetcher(store.memory.capacity_bytes)
        self._store = store
        self._neighbourhood = neighbourhood
        self._keeping = keeping
        self._now = now
        self._hour = hour
        self._places = asyncio.Semaphore(FETCHES_MAX)
        self._tasks: Tasks[None] = Tasks()

    def asked(self, stream: str, key: bytes) -> None:
        """`stream` requests `key`: start fetching what should follow. Call this before `key` is answered."""
        for named, forecast in self._prefetcher.seen(
            stream, key, self._now(), self._hour(), self._store.memory.__contains__
        ):
            self._prefetcher.begun(named, forecast)
            self._tasks.start(self._bring(named))

    async def _bring(self, key: bytes) -> None:
        nbytes = 0
        try:
            async with self._places:
                nbytes = await self._fetch(key)
        finally:
            self._prefetcher.came(key, nbytes, self._now())

    async def _fetch(self, key: bytes) -> int:
        """Bring `key` into memory from disk, a peer or the cloud; returns its size in bytes, 0 when nobody has it.

        Counts neither as a request nor as a hit. Asks only peers that should hold `key` or have said so.
        """
        started = self._now()
        payload = await self._store.get_from_disk(key)
        near = self._neighbourhood
        for node in filter(near.may_ask, [*near.holders(key), *near.believed(key)] if payload is None else ()):
            reply = await near.get(node, key, FETCH_TIMEOUT_S)
            payload = reply.payload if reply is not None else None
            if payload is not None and self._keeping.keep(payload, started, cost_s=self._now() - started):
                break
            payload = None
        if payload is None:
            payload = await self._store.get_from_cloud(key, CLOUD_TIMEOUT_S)
        return payload.nbytes if payload is not None else 0

    def resized(self, memory_bytes: int) -> None:
        """The memory tier now has `memory_bytes`."""
        self._prefetcher.memory_bytes = memory_bytes

    def counters(self) -> dict[str, Any]:
        """The outcomes of each forecast, for GET /v1/stats."""
        return {
            str(forecast): {**asdict(record), "pays": record.pays}
            for forecast, record in self._prefetcher.records.items()
        }

    async def close(self) -> None:
        """Cancel the fetches under way."""
        await self._tasks.close()
