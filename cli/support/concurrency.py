"""Retries for commands that send many requests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeVar

from ...client.core.member_models import has_absent_members, has_unidentified_models
from ...client.errors import NoNodeAnswers, Overloaded, Refused
from .formatting import warn
from .model_wait import ModelWait

if TYPE_CHECKING:
    from ...client.client import Client

# A node's Retry-After is 2 s after an encoder crash and doubles with each further crash. It is 30 s or more if the node
# has no usable encoder at all.
RETRY_DELAY_MAX_S = 20.0
OUTAGE_PAUSE_S = 1.0
# Members take a moment to notice that a node has gone or returned, and their reports are up to a second old.
SETTLING_S = 3.0

_T = TypeVar("_T")


@dataclass(slots=True)
class _Outage:
    started_at: float
    confirmed_at: float
    """When a node was last seen to be away."""
    is_reported: bool = False


class RetryPolicy:
    """Retries a failed request up to twice, after the delay that the node asks for. Retries run one at a time.

    An image that crashes the encoder also fails the others in flight, and the last images in the queue may time out on
    a slow encoder. Those images can succeed when sent alone.

    Waiting for a model does not count as an attempt. Neither does waiting for a node that restarts in the middle of a
    command, which has the client's timeout to return.
    """

    def __init__(self, cache: Client) -> None:
        self._cache = cache
        self._model_wait = ModelWait(cache)
        self._retry_lock = asyncio.Lock()
        self._has_succeeded = False
        self._outage: _Outage | None = None

    async def run(self, call: Callable[[], Awaitable[_T]]) -> _T:
        """Return the result of `call`, retrying transient failures.

        Raises:
            Refused: If the node is reachable but cannot serve the request.
            NoNodeAnswers: If no node is reachable.
            ModelStalled: If the model that the request needs stops loading.
        """
        try:
            return await self._attempt(call)
        except Refused as refusal:
            await asyncio.sleep(_retry_delay_s(refusal))
        async with self._retry_lock:
            try:
                return await self._attempt(call)
            except Refused as refusal:
                await asyncio.sleep(_retry_delay_s(refusal))
            return await self._attempt(call)

    async def _attempt(self, call: Callable[[], Awaitable[_T]]) -> _T:
        """Run `call`, repeating it during an outage. If a live node does not respond, raise a retryable 504."""
        has_waited = False
        while True:
            try:
                result = await self._model_wait.run(call)
            except Overloaded:  # This is no outage.
                raise
            except NoNodeAnswers as error:
                is_node_up = await self._is_node_up()
                if is_node_up and not has_waited:
                    raise Refused(504, str(error), retry_after_s=0.0) from None
                if not await self._wait_during_outage("" if is_node_up else "the node does not respond"):
                    raise
            except Refused as refusal:
                if refusal.status != 503 or not self._has_succeeded:
                    raise
                if not await self._wait_during_outage("a member is away" if await self._is_member_away() else ""):
                    raise
            else:
                self._has_succeeded = True
                if has_waited:
                    self._outage = None
                return result
            has_waited = True

    async def _is_node_up(self) -> bool:
        try:
            await self._cache.cluster()
        except (NoNodeAnswers, Refused):
            return False
        return True

    async def _is_member_away(self) -> bool:
        try:
            fleet = await self._cache.fleet()
        except NoNodeAnswers:
            return True
        except Refused:
            return False
        return has_absent_members(fleet) or has_unidentified_models(fleet)

    async def _wait_during_outage(self, cause: str) -> bool:
        """Pause and return True if a request should be repeated. `cause` is empty if every node seems to be there."""
        if not self._has_succeeded:
            return False
        now = asyncio.get_running_loop().time()
        outage = self._outage = self._outage or _Outage(started_at=now, confirmed_at=now)
        if cause:
            if not outage.is_reported:
                warn(f"{cause}; waiting up to {self._cache.timeout_s:g} s for it to return")
            outage.confirmed_at, outage.is_reported = now, True
        if now >= min(outage.started_at + self._cache.timeout_s, outage.confirmed_at + SETTLING_S):
            return False
        await asyncio.sleep(OUTAGE_PAUSE_S)
        return True


def _retry_delay_s(refusal: Refused) -> float:
    """Return the delay in seconds before the next attempt, or raise `refusal` if retrying is pointless."""
    if refusal.retry_after_s is None or refusal.retry_after_s > RETRY_DELAY_MAX_S:
        raise refusal
    return refusal.retry_after_s
