"""Stores the output of a fast `encode` function after the sync client's call has returned."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from ..common.tasks import TaskSet
from ..protocol.messages import PUT_BYTES_MAX
from .errors import NoNodeAnswers
from .puts import DeferredFills, PutRequest

if TYPE_CHECKING:
    from .pipeline import RequestPipeline

# Writes wait this long so that they overlap with the next inference, and not with the lookup that precedes it.
LINGER_S = 0.003
# Waking the loop from another thread costs the caller 0.1 ms, so it polls this many times before it goes idle.
IDLE_POLLS_MAX = 4
# Beyond either limit, the caller stores its own features, which applies backpressure.
PENDING_MAX = 32
ENTRY_BYTES_MAX = 1024 * 1024


class WriteBehind:
    """A bounded queue of cache fills that any thread may add to and `loop` sends."""

    def __init__(self, pipeline: RequestPipeline, loop: asyncio.AbstractEventLoop) -> None:
        self.pending: dict[bytes, PutRequest] = {}
        """The unacknowledged writes, by image digest."""
        self._pipeline = pipeline
        self._loop = loop
        self._lock = threading.Lock()  # Guards `pending` and the flags.
        self._is_polling = False
        self._is_closed = False
        self._sending = asyncio.Lock()
        self._tasks: TaskSet[None] = TaskSet()

    def offer(self, digest: bytes, request: PutRequest) -> bool:
        """Queue `request`, or return False if the caller must send it."""
        if request.item.size > PUT_BYTES_MAX or not self._pipeline.accepts_deferred_fills:
            return False
        with self._lock:
            is_full = len(self.pending) >= PENDING_MAX or request.input_bytes > ENTRY_BYTES_MAX
            if is_full or self._is_closed or digest in self.pending:
                return False
            self.pending[digest] = request
            if not self._is_polling:
                self._is_polling = True
                self._loop.call_soon_threadsafe(lambda: self._tasks.start(self._poll()))
        return True

    async def flush(self) -> None:
        """Wait until every write queued so far has been acknowledged or has failed."""
        async with self._sending:
            with self._lock:
                writes = dict(self.pending)
            with suppress(NoNodeAnswers):  # A fill is best-effort.
                await self._send(list(writes.values()))
            with self._lock:
                for digest in writes:
                    del self.pending[digest]

    async def close(self) -> None:
        """Stop accepting writes and flush the queue."""
        with self._lock:
            self._is_closed = True
        await self.flush()
        await self._tasks.close()

    async def _poll(self) -> None:
        idle_polls = 0
        while True:
            await asyncio.sleep(LINGER_S)
            with self._lock:
                idle_polls = 0 if self.pending else idle_polls + 1
                if idle_polls >= IDLE_POLLS_MAX:
                    self._is_polling = False
                    return
            if not idle_polls:
                await self.flush()

    async def _send(self, requests: list[PutRequest]) -> None:
        batches: list[DeferredFills] = []
        for request in requests:
            if not batches or not batches[-1].accepts(request):
                batches.append(DeferredFills())
            batches[-1].add(request)
        for batch in batches:
            if not all(await self._pipeline.run(batch, strict=True)):
                # Callers now store their own output, which can refill a deleted key, fail over and report errors.
                with self._lock:
                    self._is_closed = True
