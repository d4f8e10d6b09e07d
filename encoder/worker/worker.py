"""The encoder as the node sees it: images in, features out, whatever happens to the process that makes them."""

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
# What one call should take: an image that comes just after it began waits no longer than that for the next, and the
# calls of a small model still have several images.
BATCH_TARGET_S = 0.25
BATCH_BYTES_MAX = 256 << 20
WAITING_IMAGES_MAX = 64
WAITING_BYTES_MAX = 256 << 20
THREADS_MAX = 4  # a small model gains little from more, and the device has other work

# The first restart is immediate, since most crashes have one image to blame. Further failures in a row are 0.5, 1, 2
# ... seconds apart: a model too large for this device's memory must not keep it busy with loading
# (`encoder/worker/restarts.py`).
BACKOFF_FIRST_S = 0.5
BACKOFF_MAX_S = 30.0
LOAD_S = 2.0  # the least that loading takes: a caller that returns sooner gets nothing
# Images that did not cause the end of a process wait for the next one, unless that is further away than this.
PATIENCE_S = 5.0

STOPS_SOON_SHARE = 0.1  # of a call: an encoder that stops within that is as good as free

_log = logging.getLogger(__name__)


class EncoderWorker:
    """Encodes images in one process of its own, and restarts that process when it fails.

    Requests that come while it is busy go together as soon as it is free, as many as fit into BATCH_TARGET_S
    (`encoder/worker/batching.py`); none is held back to fill a batch. Images that were in the process when it ended are
    tried once more, each alone, and refused if it ends again (`encoder/worker/suspects.py`); the others wait for the
    next process. `known` describes the encoder, as soon as the worker has a description.
    """

    def __init__(self, spec: str, *, threads: int | None = None) -> None:
        """InvalidValue for a wrong `spec`. `threads` defaults to all cores but one, 4 at most. Starts nothing."""
        if threads is not None and threads < 1:
            raise InvalidValue(f"{threads} encoder threads, at least 1")
        self.known: Description | None = identity_of(spec)
        self._spec = spec
        self._threads = threads if threads is not None else max(1, min(THREADS_MAX, len(os.sched_getaffinity(0)) - 1))
        self._waiting: Batcher[_Request] = Batcher(
            target_s=BATCH_TARGET_S, images_max=BATCH_IMAGES_MAX, bytes_max=BATCH_BYTES_MAX
        )
        self._apart: deque[_Request] = deque()  # requests to try alone
        self._is_turn_of_others = False
        self._suspects = Suspects()
        self._restarts = Restarts()
        self._encoding: list[_Request] = []
        self._process: WorkerProcess | None = None  # while it encodes, and may be stopped
        self._stopped_at: float | None = None
        self._stops_soon = True  # until a call shows otherwise
        self._call_s = 0.0  # what the last call took
        self._arrived = asyncio.Event()
        self._failure: _Failure | None = None
        self._failures_in_a_row = 0
        self._settled = asyncio.Event()  # set once the encoder is loaded, or has failed
        self._life: asyncio.Task[None] | None = None
        self._is_closed = False
        self._process_id: int | None = None

    @property
    def process_id(self) -> int | None:
        """The number of the process that encodes now, if there is one: for measuring it."""
        return self._process_id

    @property
    def is_finishing(self) -> bool:
        """Whether the encoder still works on images whose callers have gone, and makes the next one wait."""
        return self._stopped_at is not None and not self._stops_soon

    async def start(self) -> None:
        """Begin to load the encoder and return at once; callers that want features get any error."""
        if self._life is None and not self._is_closed:
            self._life = asyncio.create_task(self._live())
            self._life.add_done_callback(self._ended)

    async def described(self) -> Description:
        """Describe the encoder, after waiting for it to load if needed. EncoderUnavailable if it cannot."""
        if self.known is not None:
            return self.known
        await self.start()
        self._refuse_if_unavailable()
        await self._settled.wait()
        self._refuse_if_unavailable()
        assert self.known is not None
        return self.known

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        """The features of an image file, float32 (tokens, dim), read-only.

        Raises UnsupportedImage, UndecodableImage or ImageTooLarge for a wrong image, DeadlyImage for one that ends the
        worker, and EncoderUnavailable if the worker failed, has failed too often of late, or has too many images
        waiting.
        """
        if len(image) > WAITING_BYTES_MAX:
            raise ImageTooLarge(f"image of {len(image)} bytes, at most {WAITING_BYTES_MAX}")
        loop = asyncio.get_running_loop()
        digest = await asyncio.to_thread(digest_of, image) if self._suspects.has_size(len(image)) else None
        if digest is not None and (refused_s := self._suspects.refused_s(loop.time(), digest)):
            raise _deadly(image, refused_s)
        await self.start()
        self._refuse_if_unavailable()
        waiting = len(self._waiting) + len(self._apart)
        waiting_bytes = self._waiting.waiting_bytes + sum(len(request.image) for request in self._apart)
        if waiting >= WAITING_IMAGES_MAX or waiting_bytes + len(image) > WAITING_BYTES_MAX:
            raise EncoderUnavailable(
                f"{waiting} images of {waiting_bytes} bytes wait for the encoder, "
                f"at most {WAITING_IMAGES_MAX} of {WAITING_BYTES_MAX} bytes"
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
            self._waiting.remove(request)  # its turn came, or its caller has gone
            if request in self._apart:
                self._apart.remove(request)
            self._stop_if_nobody_waits()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def close(self) -> None:
        """End the process; callers that wait get EncoderUnavailable. Closing twice is fine."""
        self._is_closed = True
        if self._life is not None:
            self._life.cancel()
            await asyncio.wait([self._life])

    async def _live(self) -> None:
        """Run one process after the other, until `close` or a failure that another process cannot mend."""
        while True:
            try:
                await self._run_one_process()
            except WorkerFailed as failed:
                is_of_images = bool(self._encoding) and not failed.is_final
                if is_of_images:
                    await self._suspect(failed)
                delay_s = self._note_failure(failed, is_of_images)
                if failed.is_final:
                    return
                await asyncio.sleep(delay_s)
                self._failure = None
                self._settled.clear()

    def _ended(self, _life: asyncio.Task[None]) -> None:
        """Answer all callers, whatever ended the life: `close`, a final failure or a bug. None waits for ever."""
        self._failure = self._failure or _Failure("the encoder is closed", BACKOFF_MAX_S)
        self._settled.set()
        self._fail_requests(self._failure)

    async def _run_one_process(self) -> None:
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
        """The images of the next call: in turn, one that is tried alone, and some of the others."""
        is_alone = bool(self._apart) and not (self._is_turn_of_others and self._waiting)
        self._is_turn_of_others = is_alone
        return [self._apart.popleft()] if is_alone else self._waiting.take(now)

    async def _outcomes(self, process: WorkerProcess, shape: tuple[int, int]) -> list[Outcome] | None:
        """The outcomes of the images whose turn it is; None if all their callers have gone meanwhile."""
        images = [request.image for request in self._encoding]
        try:
            # The first call is never stopped: in it a model makes what all later calls use.
            self._process = process if self._call_s else None
            while (outcomes := await process.encode(images, shape)) is None and self._somebody_waits():
                pass  # the signal to stop the call before this one came too late, and ended this one
            if self._stopped_at is not None:
                stopping_s = asyncio.get_running_loop().time() - self._stopped_at
                self._stops_soon = stopping_s <= STOPS_SOON_SHARE * self._call_s
            return outcomes if self._stopped_at is None else None
        finally:
            self._process = self._stopped_at = None

    def _somebody_waits(self) -> bool:
        return any(not request.outcome.done() for request in self._encoding)

    def _stop_if_nobody_waits(self) -> None:
        """Stop a call whose callers have all gone: it would only make the next image wait."""
        if self._process is not None and self._stopped_at is None and not self._somebody_waits():
            self._stopped_at = asyncio.get_running_loop().time()
            self._process.stop()

    async def _suspect(self, failed: WorkerFailed) -> None:
        """One of the images in the call may have ended the process: try each alone, or refuse it."""
        for request in self._encoding:
            request.digest = request.digest or await asyncio.to_thread(digest_of, request.image)
        now = asyncio.get_running_loop().time()
        pictures = {request.digest: len(request.image) for request in self._encoding if request.digest is not None}
        self._suspects.died(now, pictures, is_proof=failed.is_late)
        if self._suspects.is_encoder_at_fault:
            return
        self._apart.extend(request for request in self._encoding if not request.outcome.done())
        self._encoding = []
        self._is_turn_of_others = True
        for request in [*self._apart]:
            assert request.digest is not None
            if refused_s := self._suspects.refused_s(now, request.digest):
                self._apart.remove(request)
                _log.warning(
                    "image %s… ends the encoder's process: refused for %d s", request.digest.hex()[:8], refused_s
                )
                request.resolve(_deadly(request.image, refused_s, f" ({failed})"))

    def _note_failure(self, failed: WorkerFailed, is_of_images: bool) -> float:
        """Seconds until the next process. Callers get the error, unless an image is to blame and that is soon."""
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
    """Why there is no worker now, and when to try again."""

    reason: str
    retry_after_s: float

    def error(self) -> EncoderUnavailable:
        return EncoderUnavailable(self.reason, self.retry_after_s)


def _deadly(image: bytes, refused_s: float, why: str = "") -> DeadlyImage:
    return DeadlyImage(
        f"image of {len(image)} bytes: the encoder's process ends when it is given this{why}, "
        f"so it is refused for {math.ceil(refused_s / 60)} min"
    )


@dataclass(slots=True, eq=False)
class _Request:
    image: bytes = field(repr=False)
    outcome: asyncio.Future[Outcome]
    digest: bytes | None = None
    """The image's digest, once it is suspected of ending processes."""

    def resolve(self, outcome: Outcome) -> None:
        if not self.outcome.done():  # its caller may have gone
            self.outcome.set_result(outcome)
