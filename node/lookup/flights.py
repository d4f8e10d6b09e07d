"""Lets identical requests share one lookup (single-flight), and keeps track of who still waits for it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from ...common.tasks import start_call
from ...common.transfer_progress import TransferProgress, follow_progress
from ...compat import aio
from ...protocol.errors import EncoderOverloaded
from .tickets import Callers

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from ...common.stats import Stats
    from ...protocol.keys import FeatureKey
    from .results import FoundFeatures, Request


class _Flight(NamedTuple):
    task: asyncio.Task[FoundFeatures | None]
    request: Request
    callers: Callers
    progress: TransferProgress


class Flights:
    """The lookups in progress. Each runs in a task, so that it outlives a caller that cancels."""

    def __init__(self, load: Callable[[Request], Coroutine[Any, Any, FoundFeatures | None]], stats: Stats) -> None:
        self._load = load
        self._stats = stats
        self._flights: dict[object, _Flight] = {}

    async def share(self, identity: object, request: Request) -> FoundFeatures | None:
        """Return the result of the lookup with `identity`, starting it for `request` if there is none."""
        if (flight := self._flights.get(identity)) is not None:
            self._stats.coalesced += 1
            with suppress(EncoderOverloaded):  # A member may have refused it for the deadline of its first caller.
                return await self._wait(flight, request)
        flight = self._flights.get(identity)
        if flight is None or flight.task.done():
            flight = self._start(identity, request)
        return await self._wait(flight, request)

    def has_image(self, key: FeatureKey) -> bool:
        """Return whether a lookup in progress has the image of `key`."""
        requests = (flight.request for flight in self._flights.values())
        return any(request.image is not None and request.key.packed == key.packed for request in requests)

    async def close(self) -> None:
        """Cancel the lookups that nobody waits for."""
        tasks = [flight.task for flight in self._flights.values() if flight.callers.have_left]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start(self, identity: object, request: Request) -> _Flight:
        callers = Callers()
        if request.image is not None and not request.is_bulk:
            request.options = request.options._replace(ticket=request.options.ticket._replace(callers=callers))
        if request.options.is_awaited():
            request.options = request.options._replace(is_awaited=callers.is_first_alone)
        progress = TransferProgress()
        with progress.collect():
            task = start_call(self._load(request))
        flight = self._flights[identity] = _Flight(task, request, callers, progress)
        flight.task.add_done_callback(partial(self._finish, identity))
        return flight

    async def _wait(self, flight: _Flight, request: Request) -> FoundFeatures | None:
        ticket = request.options.ticket
        flight.callers.join(ticket.needed_by)
        try:
            with follow_progress(flight.progress.last_at):
                return await aio.shield(flight.task)
        except asyncio.CancelledError:
            flight.callers.leave(ticket.needed_by)
            if request is flight.request and request.image is not None and ticket.memory is not None:
                ticket.memory.charge_until(flight.task, len(request.image))
            raise

    def _finish(self, identity: object, task: asyncio.Task[FoundFeatures | None]) -> None:
        if self._flights[identity].task is task:
            del self._flights[identity]
