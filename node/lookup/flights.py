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
from .results import Requester
from .tickets import Callers

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from ...common.stats import Stats
    from ...protocol.keys import FeatureKey
    from ..ordering.write_order import WriteOrder
    from .results import FoundFeatures, LookupScope, Request

    Search = Callable[[Request], Coroutine[Any, Any, FoundFeatures | None]]


class FlightKey(NamedTuple):
    """What two requests must have in common to share a lookup."""

    key: bytes
    stamp: int
    """A request must not join a lookup that began before the last write to its key."""
    discards: int
    """The tombstone of that write may have been discarded since."""
    has_image: bool
    """This and the next three fields decide which results are possible."""
    scope: LookupScope
    min_fidelity: float
    allow_conversion: bool
    is_patient: bool
    """This and the next two fields decide how long the lookup waits for peers."""
    model_s: float | None
    precedes_upload: bool
    is_bulk: bool
    """An interactive request must not wait in a bulk job."""
    is_lessee: bool
    """A lessee must not wait in a lookup that waits for its lease."""

    @classmethod
    def of(cls, request: Request, order: WriteOrder) -> FlightKey:
        options = request.options
        return cls(
            key=request.key.packed,
            stamp=order.stamp_of(request.key),
            discards=order.progress.discarded.changes,
            has_image=request.image is not None,
            scope=options.scope,
            min_fidelity=options.min_fidelity,
            allow_conversion=request.allow_conversion,
            is_patient=options.deadline.is_patient,
            model_s=options.deadline.model_s,
            precedes_upload=options.deadline.first_byte_by is not None,
            is_bulk=request.is_bulk,
            is_lessee=request.requester is Requester.LESSEE,
        )


class _Flight(NamedTuple):
    task: asyncio.Task[FoundFeatures | None]
    request: Request
    callers: Callers
    progress: TransferProgress


class Flights:
    """The lookups in progress. Each runs in a task, so that it outlives a caller that cancels."""

    def __init__(self, stats: Stats) -> None:
        self._stats = stats
        self._flights: dict[FlightKey, _Flight] = {}

    async def share(self, identity: FlightKey, request: Request, search: Search) -> FoundFeatures | None:
        """Return the result of the lookup with `identity`, starting `search(request)` if there is none."""
        if (flight := self._flights.get(identity)) is not None:
            self._stats.coalesced += 1
            with suppress(EncoderOverloaded):  # A member may have refused it for the deadline of its first caller.
                return await self._wait(flight, request)
        flight = self._flights.get(identity)
        if flight is None or flight.task.done():
            flight = self._start(identity, request, search)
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

    def _start(self, identity: FlightKey, request: Request, search: Search) -> _Flight:
        callers = Callers()
        if request.image is not None and not request.is_bulk:
            request.options = request.options._replace(ticket=request.options.ticket._replace(callers=callers))
        if request.options.is_awaited():
            request.options = request.options._replace(is_awaited=callers.is_first_alone)
        progress = TransferProgress()
        with progress.collect():
            task = start_call(search(request))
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

    def _finish(self, identity: FlightKey, task: asyncio.Task[FoundFeatures | None]) -> None:
        if self._flights[identity].task is task:
            del self._flights[identity]
