"""Schedules the background probes with which a client returns to its own node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any
from weakref import WeakMethod

from ...common.tasks import TaskSet

PROBE_INTERVAL_S = 1.0


class RecoveryProbe:
    """Repeats a probe on the event loop until it reports success. At most one probe is in flight.

    Between probes there is only a timer, so nothing waits for it at exit, and an abandoned client can be collected.
    """

    def __init__(self, probe: Callable[[], Coroutine[Any, Any, bool]]) -> None:
        """`probe` is a bound method that returns whether the recovery is complete."""
        self._probe = WeakMethod(probe)
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: TaskSet[None] = TaskSet()

    def schedule(self) -> None:
        """Probe after `PROBE_INTERVAL_S`, unless a probe is already scheduled."""
        if self._timer is None:  # The empty context keeps the timer from retaining the call that failed.
            self._timer = asyncio.get_running_loop().call_later(PROBE_INTERVAL_S, self._start, context=Context())

    async def close(self) -> None:
        """Stop probing until the next `schedule`."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        await self._tasks.close()

    def _start(self) -> None:
        self._timer = None
        if self._tasks:  # The probe in flight may predate the latest failure.
            self.schedule()
        elif self._probe() is not None:  # Nobody would cancel the task of an abandoned client when its loop closes.
            self._tasks.start(self._run())

    async def _run(self) -> None:
        if (probe := self._probe()) is not None and not await probe():
            self.schedule()
