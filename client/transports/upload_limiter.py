"""Keeps a bulk job from starting more uploads than the client's link carries."""

from __future__ import annotations

import asyncio

from ...common.concurrency_window import IN_FLIGHT_MAX

# A job's window limits smaller uploads well enough, and their time says more about latency than about bandwidth.
LIMITED_BYTES_MIN = 64 * 1024
INITIAL_UPLOADS = 2
# Each upload gets at least this much of the link. A lossy link needs several, because loss limits each connection.
SHARE_BYTES_PER_S = 100_000
_DURATION_MIN_S = 1e-6


class UploadLimiter:
    """Admits uploads in order, and derives their number from the throughput of the last one that finished."""

    def __init__(self) -> None:
        self._limit = INITIAL_UPLOADS
        self._sharers: dict[object, int] = {}  # How many uploads were on the link when each one began.
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    async def acquire(self, upload: object) -> None:
        async with self._queue:
            while len(self._sharers) >= self._limit:
                self._released.clear()
                await self._released.wait()
            self._sharers[upload] = len(self._sharers) + 1

    def finish(self, upload: object, nbytes: int, duration_s: float) -> None:
        """Release the place of an upload that has arrived, although its image has yet to be encoded."""
        if upload in self._sharers:
            sharers = min(self._sharers[upload], len(self._sharers))
            bytes_per_s = sharers * nbytes / max(duration_s, _DURATION_MIN_S)
            self._limit = max(1, min(round(bytes_per_s / SHARE_BYTES_PER_S), IN_FLIGHT_MAX))
            self.release(upload)

    def release(self, upload: object) -> None:
        """Release the place of `upload`, if it has one."""
        self._sharers.pop(upload, None)
        self._released.set()
