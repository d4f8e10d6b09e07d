"""Tracks whether one kind of cloud request works. A circuit breaker pauses those requests while they fail."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from ....common.network.circuit_breaker import BreakerState, CircuitBreaker
from ....common.objectstore.base import ObjectStoreError, RequestRejected
from ....common.tasks import Job, start_call
from ....common.transfer_progress import TransferProgress, limit_silence
from ....compat import aio
from .backend import READ_TIMEOUT_S, LibraryLoading, Operation

# A read that is silent for this long counts as a failure, because its caller has given up. It continues for the next.
SLOW_READ_S = 5.0
# The minimum interval between warnings about a flapping cloud.
LOG_INTERVAL_S = 60.0
# Waiting work has this long to claim a trial. It is the better test, since a nearly full store may accept a probe.
PROBE_DELAY_S = 3.0

_T = TypeVar("_T")

_log = logging.getLogger(__name__)


class CloudLink:
    """The circuit breaker of one kind of request, and the error that `status` reports for it."""

    def __init__(self, operation: Operation, now: Callable[[], float], rng: random.Random) -> None:
        self.operation = operation
        self.breaker = CircuitBreaker(rng)
        self.last_error = ""
        """The error from the last request, or an empty string if it succeeded."""
        self._now = now
        self._logged_error = ""
        self._next_log_at = 0.0
        self._reads = 0
        self._probe_at = 0.0
        self._has_failed = asyncio.Event()

    @property
    def is_degraded(self) -> bool:
        """Whether recent failures have tripped the circuit breaker."""
        return self.breaker.state is not BreakerState.CLOSED

    @property
    def trouble(self) -> str:
        """Why the circuit breaker has tripped, or an empty string if it is closed."""
        return self.last_error if self.is_degraded else ""

    @property
    def is_available(self) -> bool:
        """Whether the circuit breaker would let a request through."""
        return self.breaker.would_allow(self._now())

    @property
    def is_reading(self) -> bool:
        """Whether a lookup is waiting for the cloud."""
        return self._reads > 0

    async def read(self, request: Coroutine[Any, Any, _T]) -> _T:
        """Run a backend read through the circuit breaker and return its result.

        Raises:
            ObjectStoreError: If the breaker is open or the request fails or times out.
        """
        if not self.breaker.try_acquire(self._now()):
            request.close()
            raise ObjectStoreError("Requests to the cloud are paused because it has failed too often.")
        progress = TransferProgress()
        with progress.collect():
            task = start_call(request)
        self._reads += 1
        try:
            done = await progress.wait(task, SLOW_READ_S)
            if not done:
                self.record_failure(TimeoutError(f"no response within {SLOW_READ_S:g} s"))
                await progress.wait(task, READ_TIMEOUT_S - SLOW_READ_S)
            response = await aio.wait_for(task, 0)
        except LibraryLoading:  # A large library is no reason to pause reads.
            self.breaker.record_cancellation(self._now())
            raise
        except (OSError, TimeoutError) as error:
            if done:
                self.record_failure(error)
            raise ObjectStoreError(f"Request to the cloud failed: {str(error) or 'no response'}") from None
        # This is usually cancellation. An unfinished trial request would block the breaker forever.
        except BaseException:
            task.cancel()
            self.breaker.record_cancellation(self._now())
            raise
        finally:
            self._reads -= 1
        if done:
            self.record_success()
        return response

    async def watch(self, probe: Callable[[Operation], Awaitable[None]]) -> None:
        """Use each trial that no request claims for a `probe`, so that an idle node recovers. Runs until canceled."""
        job = Job("Probing the cloud")
        while True:
            async with job:
                if not self.is_degraded:
                    self._has_failed.clear()
                    await self._has_failed.wait()
                elif self._now() >= self._probe_at and self.breaker.try_acquire(self._now()):
                    try:
                        await limit_silence(probe(self.operation), SLOW_READ_S)
                    except Exception as error:
                        self.record_failure(error)
                    else:
                        self.record_success()
                else:
                    await asyncio.sleep(PROBE_DELAY_S / 3)

    def record_failure(self, error: Exception) -> None:
        """Report a failure to the circuit breaker.

        Rejections persist, so they are logged immediately. Other errors are logged once the breaker opens.
        """
        now = self._now()
        self.breaker.record_failure(now)
        self._probe_at = self.breaker.deadline() + PROBE_DELAY_S
        self._has_failed.set()
        self.last_error = str(error) or "no response"
        is_refusal = isinstance(error, RequestRejected)
        should_log = (
            self.last_error != self._logged_error if is_refusal else self.is_degraded and not self._logged_error
        )
        if should_log and now >= self._next_log_at:
            self._logged_error, self._next_log_at = self.last_error, now + LOG_INTERVAL_S
            _log.warning("degraded: cloud %s are failing (%s). The node keeps trying.", self.operation, self.last_error)

    def record_success(self) -> None:
        """Report a success to the circuit breaker, and log the recovery if a failure was logged."""
        self.last_error = ""
        self.breaker.record_success()
        if self._logged_error:
            self._logged_error = ""
            _log.info("The cloud has recovered: %s work again.", self.operation)
