"""Fetches predicted keys in the background, without delaying requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from ....common.tasks import TaskSet
from ...peers.peer_search import fetch_in_background
from .forecasts import PrefetchPlanner

if TYPE_CHECKING:
    from ....protocol.payload import Payload
    from ...peers.peer_selector import PeerSelector
    from ...tiers.tiered_store import TieredStore
    from ...writes.local_writer import LocalWriter

# Prefetching uses half of the disk's parallel reads and leaves the rest for requests.
FETCHES_MAX = 2


class PrefetchRunner:
    """Runs the fetches that `PrefetchPlanner` proposes."""

    def __init__(
        self,
        store: TieredStore,
        selector: PeerSelector,
        writer: LocalWriter,
        *,
        now: Callable[[], float],
        hour: Callable[[], int],
    ) -> None:
        """Use `hour` to read the current hour of day."""
        self.cloud_listeners: list[Callable[[bytes, float], None]] = []
        """Called with each key that was prefetched from the cloud, and the time at which its fetch began."""
        self._planner: PrefetchPlanner[bytes] = PrefetchPlanner(store.memory.capacity_bytes)
        self._store = store
        self._selector = selector
        self._writer = writer
        self._now = now
        self._hour = hour
        self._slots = asyncio.Semaphore(FETCHES_MAX)
        self._tasks: TaskSet[None] = TaskSet()

    def on_request(self, stream: str, key: bytes) -> None:
        """Record a request and start prefetching the keys likely to follow. Call this before serving `key`."""
        for predicted, forecast in self._planner.observe(
            stream, key, self._now(), self._hour(), self._store.memory.__contains__
        ):
            self._planner.start_fetch(predicted, forecast)
            self._tasks.start(self._prefetch(predicted))

    async def _prefetch(self, key: bytes) -> None:
        """Fetch `key` within the concurrency limit, and report the outcome to the planner."""
        nbytes = 0
        try:
            async with self._slots:
                nbytes = await self._fetch(key)
        finally:
            self._planner.finish_fetch(key, nbytes, self._now())

    async def _fetch(self, key: bytes) -> int:
        """Load `key` into memory from disk, a peer or the cloud. Return its size in bytes, or 0 if it is not found.

        This does not count as a request or a hit. Only the key's replicas and peers that list it are queried.
        """
        started = self._now()

        def store(payload: Payload) -> bool:
            return self._writer.store(payload, started, cost_s=self._now() - started)

        payload = await self._store.get_from_disk(key)
        if payload is None:
            payload = await fetch_in_background(self._selector, key, store, self._now)
        if payload is None:
            payload = await self._store.cloud.get(key)
            if payload is not None:
                for listener in self.cloud_listeners:
                    listener(key, started)
        return payload.nbytes if payload is not None else 0

    def set_capacity(self, memory_bytes: int) -> None:
        """Update the planner after the memory tier has been resized."""
        self._planner.memory_bytes = memory_bytes

    def counters(self) -> dict[str, Any]:
        """Return each predictor's outcomes for GET /v1/stats."""
        return {
            str(forecast): {**asdict(record), "pays": record.is_enabled}
            for forecast, record in self._planner.records.items()
        }

    async def close(self) -> None:
        """Cancel in-flight fetches."""
        await self._tasks.close()
