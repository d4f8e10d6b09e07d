"""The cloud tier, which is read after all nearer sources miss and is written in the background.

    get        Checks pending writes and a negative cache before sending a request.
    put        Adds the upload of a client's put to a bounded queue (`queue.py`).
    remove     Adds a delete to the same queue, ahead of all uploads.
    add_fill   Adds a key to the backlog (`backlog.py`). The node's `Uploader` passes its payload to `upload_fill`.

The cloud is slow and sometimes unavailable. A circuit breaker stops requests during an outage, and writes stay queued
without blocking local operations. `should_query` estimates whether a lookup is worthwhile.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from ....common.network.circuit_breaker import BreakerState, CircuitBreaker
from ....common.objectstore.base import AccessDenied, ObjectStoreError, RequestRejected
from ....compat import aio
from ....protocol.keys import DIGEST_BYTES, PACKED_KEY_BYTES, EncoderIdentity
from ....protocol.links import is_pseudo_encoder
from ....protocol.payload import EntryVersion, parse, read_entry_version
from .backlog import UploadBacklog, WaitingFill
from .cost_model import CloudCostModel
from .queue import CloudChange, WriteKind, WriteQueue

if TYPE_CHECKING:
    from ....common.objectstore.base import Buffer
    from ....protocol.payload import Payload

# A slower read counts as a failure, because its caller has timed out. It continues for the next caller.
SLOW_READ_S = 5.0
READ_TIMEOUT_S = 30.0
WRITE_TIMEOUT_S = 30.0  # The transfer time on a slow uplink is added to this.
BULK_DELETE_TIMEOUT_S = 600.0  # An encoder may have millions of entries. A retry continues with those that remain.
UPLINK_BYTES_PER_S = 50_000
WRITERS = 4
# The delay between a writer's attempts while the circuit breaker is closed.
RETRY_S = 0.5
# Misses are cached for this long. If another node encodes the image meanwhile, a peer can supply it.
NEGATIVE_TTL_S = 60.0
NEGATIVE_CACHE_MAX = 16_384
CORRUPT_KEYS_MAX = 1024
# `status` reports a missed upload for this long.
MISSED_UPLOAD_S = 3600.0
# The time allowed for pending writes at shutdown if the cloud is healthy.
CLOSE_TIMEOUT_S = 5.0
# The minimum interval between warnings about a flapping cloud.
LOG_INTERVAL_S = 60.0

_T = TypeVar("_T")

_log = logging.getLogger(__name__)


class CloudBackend(Protocol):
    """A remote feature store. Its methods raise `ObjectStoreError` if it is unavailable."""

    def is_known_present(self, key: bytes) -> bool:
        """Return whether `key` is known to exist, without sending a request."""

    async def get(self, key: bytes) -> Buffer | None:
        """Return the data for `key`, or None on a miss."""

    async def has(self, key: bytes) -> bool:
        """Return whether `key` exists."""

    async def encoders(self) -> list[EncoderIdentity]:
        """Return the encoders that the backend is able to list."""

    async def has_encoder(self, encoder: bytes) -> bool:
        """Return whether any features exist for an encoder digest."""

    async def put(self, key: bytes, data: memoryview, age_s: float, *, must_replace: bool) -> bool:
        """Upload data that this node received `age_s` ago. Returns False if the upload was unnecessary.

        `must_replace` means that any existing value is stale and must not be served. Without it, the data is a fill,
        which never replaces a value that may be a client's put.
        """

    async def remove(self, keys: Sequence[bytes]) -> int:
        """Delete `keys` and return how many existed."""

    async def remove_image(self, digest: bytes) -> int:
        """Delete all entries for an image digest and return their number."""

    async def remove_encoder(self, encoder: bytes) -> int:
        """Delete all entries for an encoder digest and return their number."""

    async def remove_shadowed(self, key: bytes, current: memoryview) -> None:
        """Delete the object that holds `key` in a different payload format from `current`, the payload to keep."""

    async def purge(self, encoder: bytes, is_obsolete: Callable[[EntryVersion], bool]) -> int:
        """Delete an encoder digest's features whose versions satisfy `is_obsolete`, and return their number."""

    async def close(self) -> None:
        """Cancel in-flight operations and close the backend."""


class CloudTier:
    """Adapts a `CloudBackend` to `Tier`. It lists no keys, because other nodes change the contents without notice."""

    capacity_bytes = 0
    used_bytes = 0

    def __init__(
        self,
        backend: CloudBackend,
        *,
        now: Callable[[], float],
        rng: random.Random,
        queue: WriteQueue,
        backlog: UploadBacklog | None = None,
    ) -> None:
        """Start the background writers that drain `queue` into `backend`. This requires a running event loop."""
        self.backlog = UploadBacklog() if backlog is None else backlog
        self.is_backlog_held = False
        """Whether the backlog is waiting for this node to catch up with a member."""
        self.uploads = 0
        """The number of images whose features were uploaded. Links and thumbnails do not count."""
        self.uploads_skipped = 0
        self.removals = 0
        self.write_failures = 0
        self.denials = 0
        """The number of changes that failed for a reason that an immediate retry would not fix."""
        self.breaker = CircuitBreaker(rng)
        self.on_written: Callable[[CloudChange], None] = lambda write: None
        """Called with each queued change once it is complete."""
        self.on_uploads_canceled: Callable[[bytes], None] = lambda name: None
        """Called with the name passed to `cancel_uploads`."""
        self.last_error = ""
        """The error from the last request, or an empty string if it succeeded."""
        self.upload_error = ""
        """Why the last upload was refused or abandoned. Only a successful upload clears it."""
        self._logged_error = ""
        self._next_log_at = 0.0
        self._fallback_encoders: Callable[[], Iterable[EncoderIdentity]] = tuple
        self._backend = backend
        self._now = now
        self._rng = rng
        self._queue = queue
        self._cost_model = CloudCostModel()
        self._negative_cache: OrderedDict[bytes, float] = OrderedDict()
        self._corrupt: dict[bytes, None] = {}  # The next fill of these keys replaces their objects.
        self._missed_uploads = 0
        self._missed_at = -math.inf
        self._refused_fills = 0
        self._reads = 0
        self._fill_added = asyncio.Event()
        self._encoders: list[EncoderIdentity] = []  # The cached listing.
        self._encoders_at = -math.inf
        self._listing_lock = asyncio.Lock()
        self._delete_waiters: dict[CloudChange, asyncio.Future[int]] = {}
        self._idle_writers: deque[asyncio.Future[None]] = deque()
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._is_closed = False
        self._writers = [asyncio.ensure_future(self._run_writer()) for _ in range(WRITERS)]

    # Queries that need no I/O

    def __len__(self) -> int:
        return 0

    def __contains__(self, key: object) -> bool:
        return False

    def __iter__(self) -> Iterator[bytes]:
        return iter(())

    def keys_of_image(self, digest: bytes) -> list[bytes]:
        """Return an empty list, because cloud keys are not tracked locally."""
        return []

    @property
    def queued_bytes(self) -> int:
        """The total size of the uploads that are queued or in flight."""
        return self._queue.queued_bytes

    @property
    def is_degraded(self) -> bool:
        """Whether recent failures have tripped the circuit breaker."""
        return self.breaker.state is not BreakerState.CLOSED

    @property
    def is_available(self) -> bool:
        """Whether the circuit breaker would let a request through."""
        return self.breaker.would_allow(self._now())

    @property
    def is_reading(self) -> bool:
        """Whether a lookup is waiting for the cloud."""
        return self._reads > 0

    def is_queued(self, name: bytes) -> bool:
        """Return whether a change to a key or an image is waiting or in flight."""
        return self._queue.pending(name) is not None

    def counters(self) -> dict[str, Any]:
        """Return the counters reported by GET /v1/stats."""
        return {
            "state": str(self.breaker.state),
            "degraded": int(self.is_degraded),
            "trouble": self.last_error,
            "upload_error": self.upload_error,
            "breaker_opened": self.breaker.times_opened,
            "queued": len(self._queue) + len(self.backlog),
            "uploads_waiting": self.backlog.images,
            "uploads_held": int(self.is_backlog_held and self.backlog.has_backlog),
            "uploads_missed": self._missed_uploads,
            "is_missing_uploads": int(self._now() - self._missed_at < MISSED_UPLOAD_S),
            "uploads": self.uploads,
            "uploads_skipped": self.uploads_skipped,
            "uploads_dropped": self._queue.dropped_puts + self._refused_fills,
            "removals": self.removals,
            "removals_dropped": self._queue.dropped_removals,
            "write_failures": self.write_failures,
        }

    # Reads

    def should_query(self, key: bytes, encode_s: float | None) -> bool:
        """Return whether looking up `key` is worthwhile.

        `encode_s` is the time needed to encode the image instead, or None if there is no image.
        """
        if (write := self._queue.pending(key)) is not None:
            return write.kind is WriteKind.PUT
        now = self._now()
        if self._check_negative_cache(key, now) or not self.breaker.would_allow(now):
            return False
        return encode_s is None or self._cost_model.should_query(
            now, encode_s, is_known=self._backend.is_known_present(key)
        )

    def is_known_missing(self, key: bytes) -> bool:
        """Return whether `key` is in the negative cache or has a pending delete."""
        if (write := self._queue.pending(key)) is not None:
            return write.kind is not WriteKind.PUT
        return self._check_negative_cache(key, self._now())

    @property
    def miss_latency_s(self) -> float:
        """The expected latency of a miss."""
        return self._cost_model.miss_latency_s

    async def get(self, key: bytes, *, is_fresh: bool = False) -> Buffer | None:
        """Return the unverified data for `key`, or None on a miss. `is_fresh` bypasses the negative cache.

        Raises:
            OSError: If the cloud is unavailable.
        """
        if (write := self._queue.pending(key)) is not None:
            return write.data
        if not is_fresh and self._check_negative_cache(key, self._now()):
            return None
        started = self._now()
        data = await self._request(self._backend.get(key))
        self._cost_model.record_response(self._now(), self._now() - started, is_hit=data is not None)
        if data is None and self._queue.pending(key) is None:
            self.mark_missing(key)
        return data

    def mark_missing(self, key: bytes) -> None:
        """Treat `key` as absent for `NEGATIVE_TTL_S`."""
        self._negative_cache[key] = self._now()
        if len(self._negative_cache) > NEGATIVE_CACHE_MAX:
            self._negative_cache.popitem(last=False)

    def mark_corrupt(self, key: bytes) -> None:
        """Treat `key` as absent until a fill replaces it. A lookup never deletes from a shared cloud."""
        self.mark_missing(key)
        self._corrupt[key] = None
        if len(self._corrupt) > CORRUPT_KEYS_MAX:
            del self._corrupt[next(iter(self._corrupt))]

    async def has(self, key: bytes) -> bool:
        """Return whether `key` exists. Raises `OSError` if the cloud is unavailable."""
        if (write := self._queue.pending(key)) is not None:
            return write.kind is WriteKind.PUT
        return not self._check_negative_cache(key, self._now()) and await self._request(self._backend.has(key))

    async def encoders(self, *, is_fresh: bool = False) -> list[EncoderIdentity]:
        """Return the encoders listed in the cloud, cached unless `is_fresh`. Raises `OSError` on failure."""
        async with self._listing_lock:  # Concurrent callers share one listing.
            if is_fresh or self._now() - self._encoders_at >= NEGATIVE_TTL_S:
                self._encoders = await self._request(self._backend.encoders())
                self._encoders_at = self._now()
            return self._encoders

    async def has_encoder(self, encoder: bytes) -> bool:
        """Return whether any features exist for an encoder digest. Raises `OSError` on failure."""
        return await self._request(self._backend.has_encoder(encoder))

    async def _request(self, request: Coroutine[Any, Any, _T]) -> _T:
        """Run a backend read through the circuit breaker and return its result.

        Raises:
            ObjectStoreError: If the breaker is open or the request fails or times out.
        """
        if not self.breaker.try_acquire(self._now()):
            request.close()
            raise ObjectStoreError("Requests to the cloud are paused because it has failed too often.")
        task = asyncio.ensure_future(request)
        self._reads += 1
        try:
            done, _ = await asyncio.wait({task}, timeout=SLOW_READ_S)
            if not done:
                self._record_failure(TimeoutError(f"no response within {SLOW_READ_S:g} s"))
            response = await aio.wait_for(task, READ_TIMEOUT_S - SLOW_READ_S)
        except (OSError, TimeoutError) as error:
            if done:
                self._record_failure(error)
            raise ObjectStoreError(f"Request to the cloud failed: {str(error) or 'no response'}") from None
        # This is usually cancellation. An unfinished trial request would block the breaker forever.
        except BaseException:
            task.cancel()
            self.breaker.record_cancellation(self._now())
            raise
        finally:
            self._reads -= 1
        if done:
            self._record_success()
        return response

    def _record_failure(self, error: OSError) -> None:
        """Report a failure to the circuit breaker.

        Rejections persist, so they are logged immediately. Other errors are logged once the breaker opens.
        """
        now = self._now()
        self.breaker.record_failure(now)
        self.last_error = str(error) or "no response"
        is_refusal = isinstance(error, RequestRejected)
        should_log = (
            self.last_error != self._logged_error if is_refusal else self.is_degraded and not self._logged_error
        )
        if should_log and now >= self._next_log_at:
            self._logged_error, self._next_log_at = self.last_error, now + LOG_INTERVAL_S
            problem = "rejects requests" if is_refusal else "is not responding"
            _log.warning("degraded: the cloud %s (%s). Writes stay queued.", problem, self.last_error)

    def _record_success(self) -> None:
        """Report a success to the circuit breaker, and log the recovery if a failure was logged."""
        self.last_error = ""
        self.breaker.record_success()
        if self._logged_error:
            self._logged_error = ""
            _log.info("The cloud has recovered.")

    def _check_negative_cache(self, key: bytes, now: float) -> bool:
        """Return whether a recent miss is cached for `key`, discarding the record if it has expired."""
        since = self._negative_cache.get(key)
        if since is not None and now - since > NEGATIVE_TTL_S:
            del self._negative_cache[key]
            return False
        return since is not None

    # Writes

    def put(self, key: bytes, data: memoryview) -> bool:
        """Queue the upload of a put. Returns False if it does not fit in the queue or the tier is closed."""
        self._negative_cache.pop(key, None)
        must_replace = read_entry_version(data).stamp > 0
        is_accepted = not self._is_closed and self._queue.put(key, data, self._now(), must_replace=must_replace)
        self._notify_writers()
        return is_accepted

    def add_fill(self, payload: Payload) -> None:
        """Add the key of a fill that this node has just stored to the backlog."""
        fill = WaitingFill(payload.key.packed, payload.stamp, not is_pseudo_encoder(payload.key.encoder))
        if dropped := self.backlog.add(fill, self._now()):
            self.record_missed_upload(dropped)
        self._fill_added.set()

    async def wait_for_fill(self) -> None:
        """Wait for the next call of `add_fill`."""
        self._fill_added.clear()
        await self._fill_added.wait()

    def record_missed_upload(self, images: int = 1) -> None:
        """Count images that were evicted, or dropped from a full backlog, before their turn."""
        self._missed_uploads += images
        self._missed_at = self._now()

    async def upload_fill(self, payload: Payload, *, must_replace: bool = False) -> bool:
        """Upload a fill unless the cloud has its key. Return False if it must be tried again later."""
        key, now = payload.key.packed, self._now()
        if not self.breaker.would_allow(now):
            return False
        fill = self._queue.start_fill(key, payload.data, now, must_replace=must_replace)
        if fill is None:
            return False
        self.breaker.try_acquire(now)
        may_have_landed = True
        try:
            async with aio.timeout(WRITE_TIMEOUT_S + fill.nbytes / UPLINK_BYTES_PER_S):
                if key in self._corrupt:  # Its header may be intact, which would make the upload seem unnecessary.
                    await self._backend.remove([key])
                may_have_landed = await self._upload(fill)
        except asyncio.CancelledError:
            self.breaker.record_cancellation(self._now())
            raise
        except Exception as error:
            is_final = self._record_write_error(fill, error)
            self._refused_fills += is_final
            may_have_landed = not is_final
            return is_final
        else:
            self._record_success()
            self._corrupt.pop(key, None)
            self._negative_cache.pop(key, None)
            return True
        finally:
            self._queue.end_fill(fill, may_have_landed=may_have_landed)
            self._notify_writers()
            if may_have_landed:
                self.on_written(fill)

    def remove(self, key: bytes) -> bool:
        """Queue the deletion of `key` and stop serving it. Returns False, because keys are not tracked locally."""
        self._queue.remove(WriteKind.REMOVE, key)
        self._notify_writers()
        return False

    def remove_image(self, digest: bytes) -> int:
        """Queue the deletion of all entries for an image. Returns 0, because keys are not tracked locally."""
        self._queue.remove(WriteKind.REMOVE_IMAGE, digest)
        self._notify_writers()
        return 0

    def remove_encoder(self, encoder: bytes) -> None:
        """Queue the deletion of all entries for an encoder digest."""
        self._queue.remove(WriteKind.REMOVE_ENCODER, encoder)
        self._notify_writers()

    async def remove_and_wait(self, names: Sequence[bytes], timeout_s: float, stamp: int = 0) -> int:
        """Delete keys (64 bytes) and images (32 bytes), and return the number of entries deleted within `timeout_s`.

        Unfinished deletes continue in the background, and the call does not wait if the circuit breaker is open.
        `stamp` identifies the client's delete in the `CloudChange` passed to `on_written`.
        """
        futures: dict[CloudChange, asyncio.Future[int]] = {}
        for name in names:
            kind = WriteKind.REMOVE if len(name) == PACKED_KEY_BYTES else WriteKind.REMOVE_IMAGE
            futures[self._queue.remove(kind, name, stamp)] = asyncio.get_running_loop().create_future()
        self._delete_waiters |= futures
        self._notify_writers()
        try:
            if futures and self.breaker.would_allow(self._now()):
                await asyncio.wait(futures.values(), timeout=timeout_s)
        finally:
            for write in futures:
                self._delete_waiters.pop(write, None)
        return sum(future.result() for future in futures.values() if future.done())

    async def purge(self, encoder: bytes, is_obsolete: Callable[[EntryVersion], bool]) -> None:
        """Delete an encoder digest's objects whose labels satisfy `is_obsolete`. Raises `OSError` on failure.

        This bypasses the queue and the circuit breaker, and can take minutes.
        """
        with self._count_denials():
            removed = await self._backend.purge(encoder, is_obsolete)
        self.removals += removed

    async def remove_shadowed(self, key: bytes, current: memoryview) -> None:
        """Delete the object that holds `key` in a different payload format from `current`, the payload to keep.

        An interrupted put can leave both. This bypasses the queue and raises `OSError` on failure.
        """
        with self._count_denials():
            await self._backend.remove_shadowed(key, current)

    @contextmanager
    def _count_denials(self) -> Iterator[None]:
        """Increment `denials` if the block raises `OSError`."""
        try:
            yield
        except OSError:
            self.denials += 1
            raise

    def set_fallback_encoders(self, known: Callable[[], Iterable[EncoderIdentity]]) -> None:
        """Set the source of encoders to use for image deletes when the cloud denies permission to list them."""
        self._fallback_encoders = known

    def cancel_uploads(self, name: bytes) -> None:
        """Cancel uploads for a key, an image digest or, if `name` is empty, all keys, and call `on_uploads_canceled`.

        An upload in flight is deleted after it completes. Objects that are already stored are not deleted.
        """
        self._negative_cache.pop(name, None)
        self._queue.cancel_uploads(name)
        self.on_uploads_canceled(name)
        self._notify_writers()

    def cancel_cleared(self, encoders: Container[bytes], stamp: int) -> None:
        """Cancel the uploads that the clear with `stamp` supersedes. `encoders` are the digests that it covers."""
        for upload in self._queue.uploads():
            if upload.name[DIGEST_BYTES:] in encoders and upload.stamp < stamp:
                self._queue.cancel_uploads(upload.name)
        self._notify_writers()

    async def flush(self) -> bool:
        """Wait for all pending writes. Returns False if the circuit breaker trips first."""
        while not self._is_idle.is_set():
            if self.is_degraded:
                return False
            try:
                async with aio.timeout(RETRY_S):
                    await self._is_idle.wait()
            except TimeoutError:
                continue
        return True

    async def close(self) -> None:
        """Flush pending writes for up to `CLOSE_TIMEOUT_S`, then close the backend."""
        if self._is_closed:
            return
        self._is_closed = True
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

    # Background writers

    def _notify_writers(self) -> None:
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
            if len(self._queue) and not self.breaker.would_allow(now):
                await asyncio.sleep(max(RETRY_S * self._rng.uniform(0.5, 1.0), self.breaker.deadline() - now))
                continue
            writes = self._queue.take()
            if not writes:  # Any remaining writes are in flight or blocked by one that is.
                if not len(self._queue):
                    self._is_idle.set()
                waiter = asyncio.get_running_loop().create_future()
                self._idle_writers.append(waiter)
                await waiter
                continue
            self.breaker.try_acquire(now)  # If the breaker is half-open, this claims its trial request.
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
            self.breaker.record_cancellation(self._now())
            self._queue.mark_failed(writes)
            raise
        except Exception as error:
            is_final = self._record_write_error(writes[0], error)
            if isinstance(error, AccessDenied):
                self._queue.mark_denied(writes)
                if writes[0].kind is WriteKind.REMOVE_ENCODER:  # Outdated versions are never served, so do not retry.
                    self.on_written(writes[0])
                self._report_removals(writes, 0)
            elif is_final:
                self._queue.mark_done(writes)
            else:
                self._queue.mark_failed(writes, is_outage=self.is_degraded)
            return is_final
        self._record_success()
        self._queue.mark_done(writes)
        for write in writes:
            self.on_written(write)
        self._report_removals(writes, deleted)
        return True

    def _record_write_error(self, write: CloudChange, error: Exception) -> bool:
        """Count a failed write and tell the circuit breaker. Return whether an immediate retry would be useless."""
        self.write_failures += 1
        if isinstance(error, OSError) and not isinstance(error, AccessDenied):
            self._record_failure(error)
            return False
        # The object store logs a missing permission, and reads may still work. Anything else is a local fault.
        if not isinstance(error, AccessDenied):
            _log.error("Abandoned a cloud write (%s, %d bytes).", write.kind, write.nbytes, exc_info=error)
        self.denials += 1
        self.breaker.record_cancellation(self._now())
        return True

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
            return await self._backend.remove([digest + encoder.digest for encoder in self._fallback_encoders()])
