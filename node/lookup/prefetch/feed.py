"""Reports requested keys to the prefetcher, in request order."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence

# Memory hits are reported after a delay, and only the most recent ones. Learning from a hit takes almost as long as
# serving it, and a client that sends thousands of requests per second finds everything in memory anyway.
FLUSH_DELAY_S = 0.05
PENDING_MAX = 64


class PrefetchFeed:
    """A bounded queue that passes each request's stream and key to every observer."""

    def __init__(self, *observers: Callable[[str, bytes], None]) -> None:
        self._observers = observers
        self._pending: deque[tuple[str, bytes]] = deque(maxlen=PENDING_MAX)

    def report(self, stream: str, keys: Sequence[bytes]) -> None:
        """Report `keys` immediately, after any pending requests. Only the last `PENDING_MAX` requests are kept."""
        for key in keys[-PENDING_MAX:]:
            self._pending.append((stream, key))
        self._flush()

    def report_later(self, stream: str, key: bytes) -> None:
        """Queue a request to be reported within `FLUSH_DELAY_S`. A full queue drops its oldest request."""
        if not self._pending:
            asyncio.get_running_loop().call_later(FLUSH_DELAY_S, self._flush)
        self._pending.append((stream, key))

    def _flush(self) -> None:
        """Pass the pending requests to every observer, oldest first."""
        while self._pending:
            stream, key = self._pending.popleft()
            for observe in self._observers:
                observe(stream, key)

    def close(self) -> None:
        """Drop the pending requests, so that no scheduled flush starts a prefetch after shutdown."""
        self._pending.clear()
