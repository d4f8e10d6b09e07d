"""The node's interface to its encoder: queues requests, batches them and supervises the worker process."""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections import deque
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from ...protocol.errors import DeadlyImage, EncoderUnavailable, ImageTooLarge, InvalidValue
from ...protocol.keys import digest_of
from ..describe import identity_of
from ..description import Description
from .batching import Batcher
from .process import Outcome, WorkerFailed, WorkerProcess
from .restarts import Restarts
from .suspects import Suspects

BATCH_IMAGES_MAX = 8
# The target batch latency bounds the wait of an image that just misses a batch, while still letting a small model
# process several images per batch.
BATCH_TARGET_S = 0.25
BATCH_BYTES_MAX = 256 << 20
WAITING_IMAGES_MAX = 64
WAITING_BYTES_MAX = 256 << 20
THREADS_MAX = 4  # A small model gains little from more threads, and the device has other work to do.

# The first restart is immediate, because most crashes are caused by a single image. Consecutive failures back off
# exponentially, so that a model too large for the device is not reloaded continuously. See also `RestartLimiter`.
BACKOFF_FIRST_S = 0.5
BACKOFF_MAX_S = 30.0
LOAD_S = 2.0  # A lower bound on the load time. Retrying sooner is pointless.
# After an image crashes the worker, other requests wait for the restart unless it is delayed by more than this.
PATIENCE_S = 5.0

STOPS_SOON_SHARE = 0.1  # Cancellation counts as immediate if it takes at most this fraction of a batch.

_log = logging.getLogger(__name__)


class EncoderWorker:
    """Encodes images in a subprocess and restarts the subprocess when it fails.

    Requests that arrive while the worker is busy are batched, up to `BATCH_TARGET_S` of work (see `Batcher`). No
    request is delayed to fill a batch. Images in flight during a crash are retried alone and rejected if they crash the
    worker again (see `Quarantine`). Queued requests wait for the restart.

    The encoder's description is exposed as an attribute, which is None until it has been determined.
    """

    def __init__(self, spec: str, *, threads: int | None = None) -> None:
        """Configure the worker without starting it. `threads` defaults to all cores but one, up to 4.

        Raises `InvalidValue` if `spec` or `threads` is invalid.
        """
        if threads is not None and threads < 1:
            raise InvalidValue(f"{threads} encoder threads, at least 1 required")
        self.known: Description | None = identity_of(spec)
        self._spec = spec
        self._threads = threads if threads is not None else max(1, min(THREADS_MAX, len(os.sched_getaffinity(0)) - 1))
        self._waiting: Batcher[_Request] = Batcher(
            target_s=BATCH_TARGET_S, images_max=BATCH_IMAGES_MAX, bytes_max=BATCH_BYTES_MAX
        )
        self._apart: deque[_Request] = deque()  # Suspects, which are encoded one at a time.
        self._is_turn_of_others = False
        self._suspects = Suspects()
        self._restarts = Restarts()
        self._encoding: list[_Request] = []
        self._process: WorkerProcess | None = None  # Set only while a cancelable batch is in flight.
        self._stopped_at: float | None = None
        self._stops_soon = True  # Assumed until a cancellation proves slow.
        self._call_s = 0.0
        self._arrived = asyncio.Event()
        self._failure: _Failure | None = None
        self._failures_in_a_row = 0
        self._settled = asyncio.Event()  # Set once loading has succeeded or failed.
        self._life: asyncio.Task[None] | None = None
        self._is_closed = False
        self._process_id: int | None = None

    @property
    def process_id(self) -> int | None:
        """The worker's process ID for resource measurements, or None if it is not running."""
        return self._process_id

    @property
    def is_finishing(self) -> bool:
        """Whether the worker is still busy with a canceled batch, which would delay a new request."""
        return self._stopped_at is not None and not self._stops_soon

    async def start(self) -> None:
        """Start loading the encoder in the background. Load errors are reported to later requests."""
        if self._life is None and not self._is_closed:
            self._life = asyncio.create_task(self._live())
            self._life.add_done_callback(self._ended)

    async def described(self) -> Description:
        """Return the encoder's description, loading it if necessary. Raises `EncoderUnavailable` on failure."""
        if self.known is not None:
            return self.known
        await self.start()
        self._refuse_if_unavailable()
        await self._settled.wait()
        self._refuse_if_unavailable()
        assert self.known is not None
        return self.known

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        """Return the features of an image file as a read-only float32 array (tokens, dim).

        Raises:
            UnsupportedImage, UndecodableImage, ImageTooLarge: If the image is invalid.
            DeadlyImage: If the image crashes the worker.
            EncoderUnavailable: If the worker has failed, is waiting to restart or has a full queue.
        """
        if len(image) > WAITING_BYTES_MAX:
            raise ImageTooLarge(f"image of {len(image)} bytes, at most {WAITING_BYTES_MAX} allowed; reduce the size")
        loop = asyncio.get_running_loop()
        digest = await asyncio.to_thread(digest_of, image) if self._suspects.has_size(len(image)) else None
        if digest is not None and (retry_after_s := self._suspects.refused_s(loop.time(), digest)):
            raise _deadly(image, retry_after_s)
        await self.start()
        self._refuse_if_unavailable()
        waiting = len(self._waiting) + len(self._apart)
        waiting_bytes = self._waiting.waiting_bytes + sum(len(request.image) for request in self._apart)
        if waiting >= WAITING_IMAGES_MAX or waiting_bytes + len(image) > WAITING_BYTES_MAX:
            raise EncoderUnavailable(
                f"{waiting} images of {waiting_bytes} bytes are queued for the encoder; "
                f"the limit is {WAITING_IMAGES_MAX} images or {WAITING_BYTES_MAX} bytes. Retry later."
            )
        request = _Request(image, loop.create_future())
        if digest is not None and digest in self._suspects:
            request.digest = digest
            self._apart.append(request)
        else:
            self._waiting.add(loop.time(), request, len(image))
        self._arrived.set()
        try:
            outcome = await request.outcome
        finally:
            self._waiting.remove(request)  # The request is still queued if it was canceled.
            if request in self._apart:
                self._apart.remove(request)
            self._stop_if_nobody_waits()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def close(self) -> None:
        """Stop the worker and fail pending requests with `EncoderUnavailable`. This method is idempotent."""
        self._is_closed = True
        if self._life is not None:
            self._life.cancel()
            await asyncio.wait([self._life])

    async def _live(self) -> None:
        """Run the worker and restart it after failures, until it is closed or fails permanently."""
        while True:
            try:
                await self._run_one_process()
            except WorkerFailed as failed:
                during_batch = bool(self._encoding) and not failed.is_final
                if during_batch:
                    await self._suspect(failed)
                delay_s = self._note_failure(failed, during_batch)
                if failed.is_final:
                    return
                await asyncio.sleep(delay_s)
                self._failure = None
                self._settled.clear()

    def _ended(self, _life: asyncio.Task[None]) -> None:
        """Fail all pending requests, whether the supervisor ended through `close`, a permanent failure or a bug."""
        self._failure = self._failure or _Failure("the encoder is closed", BACKOFF_MAX_S)
        self._settled.set()
        self._fail_requests(self._failure)

    async def _run_one_process(self) -> None:
        """Spawn a worker, wait for it to load and send it batches until it raises `WorkerFailed`."""
        loop = asyncio.get_running_loop()
        process = await WorkerProcess.spawn(self._spec, self._threads)
        self._process_id = process.id
        try:
            started = loop.time()
            try:
                description = await process.load()
            finally:
                self._restarts.loaded(loop.time(), loop.time() - started)
            if self.known is not None and description != self.known:
                raise WorkerFailed("its weights have changed since the node started: restart the node", is_final=True)
            self.known = description
            self._settled.set()
            while True:
                while not (self._waiting or self._apart):
                    self._arrived.clear()
                    await process.live_until(self._arrived)
                started = loop.time()
                self._encoding = self._next(started)
                if (outcomes := await self._outcomes(process, description.shape)) is not None:
                    self._call_s = loop.time() - started
                    suspected = [request.digest for request in self._encoding if request.digest is not None]
                    if not suspected:
                        self._waiting.took(self._call_s, len(outcomes))
                    self._suspects.lived(suspected)
                    for request, outcome in zip(self._encoding, outcomes, strict=True):
                        request.resolve(outcome)
                self._encoding = []
                self._failures_in_a_row = 0
        finally:
            self._process_id = None
            await process.kill()

    def _next(self, now: float) -> list[_Request]:
        """Dequeue the next batch, alternating between a single suspect and a regular batch."""
        is_alone = bool(self._apart) and not (self._is_turn_of_others and self._waiting)
        self._is_turn_of_others = is_alone
        return [self._apart.popleft()] if is_alone else self._waiting.take(now)

    async def _outcomes(self, process: WorkerProcess, shape: tuple[int, int]) -> list[Outcome] | None:
        """Send the current batch to the worker and return its results, or None if all its requests were canceled."""
        images = [request.image for request in self._encoding]
        try:
            # Never interrupt the first batch, during which a model initializes state that later batches use.
            self._process = process if self._call_s else None
            while (outcomes := await process.encode(images, shape)) is None and self._somebody_waits():
                pass  # A late stop signal intended for the previous batch interrupted this one, so resend it.
            if self._stopped_at is not None:
                stopping_s = asyncio.get_running_loop().time() - self._stopped_at
                self._stops_soon = stopping_s <= STOPS_SOON_SHARE * self._call_s
            return outcomes if self._stopped_at is None else None
        finally:
            self._process = self._stopped_at = None

    def _somebody_waits(self) -> bool:
        """Return whether any caller is still waiting for the batch in flight."""
        return any(not request.outcome.done() for request in self._encoding)

    def _stop_if_nobody_waits(self) -> None:
        """Cancel the batch in flight if no caller is waiting for it, so that it does not delay other requests."""
        if self._process is not None and self._stopped_at is None and not self._somebody_waits():
            self._stopped_at = asyncio.get_running_loop().time()
            self._process.stop()

    async def _suspect(self, failed: WorkerFailed) -> None:
        """Mark the images in flight during a crash as suspects, then requeue each to run alone or reject it."""
        for request in self._encoding:
            request.digest = request.digest or await asyncio.to_thread(digest_of, request.image)
        now = asyncio.get_running_loop().time()
        images = {request.digest: len(request.image) for request in self._encoding if request.digest is not None}
        self._suspects.died(now, images, is_proof=failed.is_late)
        if self._suspects.is_encoder_at_fault:
            return
        self._apart.extend(request for request in self._encoding if not request.outcome.done())
        self._encoding = []
        self._is_turn_of_others = True
        for request in [*self._apart]:
            assert request.digest is not None
            if retry_after_s := self._suspects.refused_s(now, request.digest):
                self._apart.remove(request)
                _log.warning(
                    "image %s… crashes the encoder worker: refused for %d s", request.digest.hex()[:8], retry_after_s
                )
                request.resolve(_deadly(request.image, retry_after_s, f" ({failed})"))

    def _note_failure(self, failed: WorkerFailed, is_of_images: bool) -> float:
        """Log a worker failure, fail the affected requests and return the restart delay in seconds.

        Queued requests survive if the failure occurred during a batch and the delay is at most `RESTART_WAIT_MAX_S`.
        """
        delay_s = self._restarts.wait_s(asyncio.get_running_loop().time())
        if not is_of_images or self._suspects.is_encoder_at_fault:
            self._failures_in_a_row += 1
            if self._failures_in_a_row > 1:
                delay_s = max(delay_s, min(BACKOFF_MAX_S, BACKOFF_FIRST_S * 2.0 ** (self._failures_in_a_row - 2)))
        _log.warning(
            "encoder %s: %s; %s", self._spec, failed, "giving up" if failed.is_final else f"restarting in {delay_s:g} s"
        )
        retry_after_s = BACKOFF_MAX_S if failed.is_final else delay_s + max(LOAD_S, self._restarts.load_s)
        failure = _Failure(f"encoder {self._spec}: {failed}", retry_after_s)
        if failed.is_final or delay_s > (PATIENCE_S if is_of_images else 0.0):
            self._failure = failure
            self._settled.set()
        if self._failure is not None or not is_of_images:
            self._fail_requests(failure)
        for request in self._encoding:
            request.resolve(failure.error())
        self._encoding = []
        return delay_s

    def _fail_requests(self, failure: _Failure) -> None:
        """Fail every queued and in-flight request with `EncoderUnavailable`."""
        failed = [*self._encoding, *self._waiting.clear(), *self._apart]
        self._encoding = []
        self._apart.clear()
        for request in failed:
            request.resolve(failure.error())

    def _refuse_if_unavailable(self) -> None:
        if self._failure is not None:
            raise self._failure.error()
        if self._is_closed:
            raise EncoderUnavailable("the encoder is closed")


@dataclass(frozen=True, slots=True)
class _Failure:
    """The reason that the worker is unavailable, and when to retry."""

    reason: str
    retry_after_s: float

    def error(self) -> EncoderUnavailable:
        return EncoderUnavailable(self.reason, self.retry_after_s)


def _deadly(image: bytes, refused_s: float, why: str = "") -> DeadlyImage:
    """Return the error for an image that is rejected for `retry_after_s` seconds because it crashes the worker."""
    return DeadlyImage(
        f"image of {len(image)} bytes crashes the encoder worker{why}, "
        f"so it is refused for {math.ceil(refused_s / 60)} min"
    )


@dataclass(slots=True, eq=False)
class _Request:
    image: bytes = field(repr=False)
    outcome: asyncio.Future[Outcome]
    digest: bytes | None = None
    """The image's digest, set only once the image is suspected of crashing the worker."""

    def resolve(self, outcome: Outcome) -> None:
        """Deliver `outcome` to the caller, unless the request was canceled or is already complete."""
        if not self.outcome.done():
            self.outcome.set_result(outcome)
