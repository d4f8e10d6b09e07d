"""Schedules the background probes with which a client returns to its own node."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from ipaddress import ip_address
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


async def can_resolve(host: str) -> bool:
    """Return whether `host` is an IP address or a name that currently resolves.

    Looking up a device that is off can take many seconds. This uses a daemon thread, because the process would wait
    at exit for the executor that aiohttp uses.
    """
    with suppress(ValueError):
        ip_address(host)
        return True
    result: Future[bool] = Future()
    result.set_running_or_notify_cancel()

    def resolve() -> None:
        try:
            result.set_result(bool(socket.getaddrinfo(host, None)))
        except OSError:
            result.set_result(False)

    threading.Thread(target=resolve, name="edgecache probe", daemon=True).start()
    return await asyncio.wrap_future(result)
