"""Sends the queued puts and deletes to the cloud in the background, and uploads fills on request."""

from __future__ import annotations

import asyncio
import logging
import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from ....common.objectstore.base import AccessDenied, RequestRejected
from ....compat import aio
from ....protocol.keys import PACKED_KEY_BYTES
from ....protocol.links import is_pseudo_encoder
from ....protocol.payload import parse
from .backend import BULK_DELETE_TIMEOUT_S, UPLINK_BYTES_PER_S, WRITE_TIMEOUT_S
from .queue import CloudChange, WriteKind

if TYPE_CHECKING:
    from ....protocol.keys import EncoderIdentity
    from ....protocol.payload import Payload
    from .backend import CloudBackend
    from .link import CloudLink
    from .queue import WriteQueue

WRITERS = 4
# The delay between a writer's attempts while the circuit breaker is closed.
RETRY_S = 0.5
# The time allowed for pending writes at shutdown if the cloud is healthy.
CLOSE_TIMEOUT_S = 5.0
CORRUPT_KEYS_MAX = 1024

_log = logging.getLogger(__name__)


class CloudWriter:
    """Drains a `WriteQueue` into a backend. Call `notify` after adding to the queue."""

    def __init__(
        self, backend: CloudBackend, queue: WriteQueue, link: CloudLink, now: Callable[[], float], rng: random.Random
    ) -> None:
        """Start the background tasks. This requires a running event loop."""
        self.uploads = 0
        """The number of images whose features were uploaded. Links and thumbnails do not count."""
        self.uploads_skipped = 0
        self.refused_fills = 0
        self.removals = 0
        self.write_failures = 0
        self.denials = 0
        """The number of changes that failed for a reason that an immediate retry would not fix."""
        self.upload_error = ""
        """Why the last upload was refused or abandoned. Only a successful upload clears it."""
        self.written_listeners: list[Callable[[CloudChange], None]] = []
        """Called with each change once it is complete."""
        self.encoder_sources: list[Callable[[], Iterable[EncoderIdentity]]] = []
        """They supply the encoders for image deletes if the cloud denies permission to list them."""
        self.is_closed = False
        self._backend = backend
        self._queue = queue
        self._link = link
        self._breaker = link.breaker
        self._now = now
        self._rng = rng
        self._corrupt: dict[bytes, None] = {}
        self._delete_waiters: dict[CloudChange, asyncio.Future[int]] = {}
        self._idle_writers: deque[asyncio.Future[None]] = deque()
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._writers = [asyncio.ensure_future(self._run_writer()) for _ in range(WRITERS)]

    def mark_corrupt(self, key: bytes) -> None:
        """Make the next fill of `key` replace its object."""
        self._corrupt[key] = None
        if len(self._corrupt) > CORRUPT_KEYS_MAX:
            del self._corrupt[next(iter(self._corrupt))]

    async def upload_fill(self, payload: Payload, *, must_replace: bool = False) -> bool:
        """Upload a fill unless the cloud has its key. Return False if it must be tried again later."""
        key, now = payload.key.packed, self._now()
        if not self._breaker.would_allow(now):
            return False
        fill = self._queue.start_fill(key, payload.data, now, must_replace=must_replace)
        if fill is None:
            return False
        self._breaker.try_acquire(now)
        may_have_landed = True
        try:
            async with aio.timeout(WRITE_TIMEOUT_S + fill.nbytes / UPLINK_BYTES_PER_S):
                if key in self._corrupt:  # Its header may be intact, which would make the upload seem unnecessary.
                    await self._backend.remove([key])
                may_have_landed = await self._upload(fill)
        except asyncio.CancelledError:
            self._breaker.record_cancellation(self._now())
            raise
        except Exception as error:
            is_final = self._record_write_error(fill, error)
            self.refused_fills += is_final
            may_have_landed = not is_final
            return is_final
        else:
            self._link.record_success()
            self._corrupt.pop(key, None)
            return True
        finally:
            self._queue.end_fill(fill, may_have_landed=may_have_landed)
            self.notify()
            if may_have_landed:
                self._report_written(fill)

    async def remove_and_wait(self, names: Sequence[bytes], timeout_s: float, stamp: int = 0) -> int:
        """Delete keys (64 bytes) and images (32 bytes), and return the number of entries deleted within `timeout_s`.

        Unfinished deletes continue in the background, and the call does not wait if the circuit breaker is open.
        `stamp` identifies the client's delete in the `CloudChange` passed to `written_listeners`.
        """
        futures: dict[CloudChange, asyncio.Future[int]] = {}
        for name in names:
            kind = WriteKind.REMOVE if len(name) == PACKED_KEY_BYTES else WriteKind.REMOVE_IMAGE
            futures[self._queue.remove(kind, name, stamp)] = asyncio.get_running_loop().create_future()
        self._delete_waiters |= futures
        self.notify()
        try:
            if futures and self._breaker.would_allow(self._now()):
                await asyncio.wait(futures.values(), timeout=timeout_s)
        finally:
            for write in futures:
                self._delete_waiters.pop(write, None)
        return sum(future.result() for future in futures.values() if future.done())

    async def flush(self) -> bool:
        """Wait for all pending writes. Returns False if the circuit breaker trips first."""
        while not self._is_idle.is_set():
            if self._link.is_degraded:
                return False
            try:
                async with aio.timeout(RETRY_S):
                    await self._is_idle.wait()
            except TimeoutError:
                continue
        return True

    async def close(self) -> None:
        """Flush pending writes for up to `CLOSE_TIMEOUT_S`, then close the backend."""
        if self.is_closed:
            return
        self.is_closed = True
        try:
            async with aio.timeout(CLOSE_TIMEOUT_S):
                await self.flush()
        except TimeoutError:
            pass
        if len(self._queue):
            _log.warning("Shutting down with %d unfinished cloud writes.", len(self._queue))
        for writer in self._writers:
            writer.cancel()
        await asyncio.gather(*self._writers, return_exceptions=True)
        await self._backend.close()

    def notify(self) -> None:
        """Mark the tier as busy and wake a writer if the queue is not empty."""
        if len(self._queue):
            self._is_idle.clear()
            self._wake_one()

    def _wake_one(self) -> None:
        """Wake a single idle writer, which avoids a thundering herd."""
        while self._idle_writers:
            if not (waiter := self._idle_writers.popleft()).done():
                waiter.set_result(None)
                return

    async def _run_writer(self) -> None:
        """Process queued writes until canceled, pausing while the circuit breaker is open."""
        while True:
            now = self._now()
            if len(self._queue) and not self._breaker.would_allow(now):
                await asyncio.sleep(max(RETRY_S * self._rng.uniform(0.5, 1.0), self._breaker.deadline() - now))
                continue
            writes = self._queue.take()
            if not writes:  # Any remaining writes are in flight or blocked by one that is.
                if not len(self._queue):
                    self._is_idle.set()
                waiter = asyncio.get_running_loop().create_future()
                self._idle_writers.append(waiter)
                await waiter
                continue
            self._breaker.try_acquire(now)  # If the breaker is half-open, this claims its trial request.
            if await self._write(writes):
                while self._idle_writers and len(self._queue):  # These writes may have been blocking others.
                    self._wake_one()
            else:
                await asyncio.sleep(RETRY_S * self._rng.uniform(0.5, 1.5))

    async def _write(self, writes: list[CloudChange]) -> bool:
        """Execute a batch and report the outcome to the queue. Returns False if the writer should back off."""
        nbytes = sum(write.nbytes for write in writes)
        timeout_s = BULK_DELETE_TIMEOUT_S if writes[0].kind is WriteKind.REMOVE_ENCODER else WRITE_TIMEOUT_S
        try:
            async with aio.timeout(timeout_s + nbytes / UPLINK_BYTES_PER_S):
                deleted = await self._dispatch(writes)
        except asyncio.CancelledError:
            self._breaker.record_cancellation(self._now())
            self._queue.mark_failed(writes)
            raise
        except Exception as error:
            is_final = self._record_write_error(writes[0], error)
            if isinstance(error, AccessDenied):
                self._queue.mark_denied(writes)
                if writes[0].kind is WriteKind.REMOVE_ENCODER:  # Outdated versions are never served, so do not retry.
                    self._report_written(writes[0])
                self._report_removals(writes, 0)
            elif is_final:
                self._queue.mark_done(writes)
            else:
                self._queue.mark_failed(writes, is_outage=self._link.is_degraded)
            return is_final
        self._link.record_success()
        self._queue.mark_done(writes)
        for write in writes:
            self._report_written(write)
        self._report_removals(writes, deleted)
        return True

    def _record_write_error(self, write: CloudChange, error: Exception) -> bool:
        """Count a failed write and tell the circuit breaker. Return whether an immediate retry would be useless."""
        self.write_failures += 1
        if isinstance(error, OSError) and not isinstance(error, AccessDenied):
            self._link.record_failure(error)
            return False
        # The object store logs a missing permission, and reads may still work. Anything else is a local fault.
        if not isinstance(error, AccessDenied):
            _log.error("Abandoned a cloud write (%s, %d bytes).", write.kind, write.nbytes, exc_info=error)
        self.denials += 1
        self._breaker.record_cancellation(self._now())
        return True

    def _report_written(self, write: CloudChange) -> None:
        for listener in self.written_listeners:
            listener(write)

    def _report_removals(self, writes: list[CloudChange], found: int) -> None:
        """Wake the callers waiting for these deletes, reporting `found` deleted entries in total."""
        for write in writes:
            if (waiter := self._delete_waiters.pop(write, None)) is not None and not waiter.done():
                waiter.set_result(found)
                found = 0  # The count covers the whole batch, so report it once.

    async def _dispatch(self, writes: list[CloudChange]) -> int:
        """Send a batch to the backend and return the number of entries deleted."""
        first = writes[0]
        match first.kind:
            case WriteKind.PUT:
                await self._upload(first)
                return 0
            case WriteKind.REMOVE:
                deleted = await self._backend.remove([write.name for write in writes])
            case WriteKind.REMOVE_IMAGE:
                deleted = await self._remove_image(first.name)
            case WriteKind.REMOVE_ENCODER:
                deleted = await self._backend.remove_encoder(first.name)
        self.removals += deleted
        return deleted

    async def _upload(self, write: CloudChange) -> bool:
        """Send an upload to the backend, count its outcome, and return False if it was unnecessary."""
        assert write.data is not None
        age_s = self._now() - write.received_at
        try:
            is_new = await self._backend.put(write.name, write.data, age_s, must_replace=write.must_replace)
        except Exception as error:
            if isinstance(error, RequestRejected) or not isinstance(error, OSError):
                self.upload_error = str(error) or type(error).__name__
            raise
        if is_new:
            self.uploads += not is_pseudo_encoder(parse(write.data).key.encoder)
            self.upload_error = ""
        else:
            self.uploads_skipped += 1
        return is_new

    async def _remove_image(self, digest: bytes) -> int:
        """Delete an image's entries from the backend and return their number."""
        try:
            return await self._backend.remove_image(digest)
        except AccessDenied:  # Listing is denied, so fall back to the encoders that this node knows.
            known = [encoder for source in self.encoder_sources for encoder in source()]
            return await self._backend.remove([digest + encoder.digest for encoder in known])
