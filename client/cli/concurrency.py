"""Bounded concurrency and retries for commands that send many requests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, TypeVar

from ..errors import NoNodeAnswers, Refused

if TYPE_CHECKING:
    from ..client import Client

# Matches the batch size of a node's encoder.
IN_FLIGHT_MAX = 8
# A node's Retry-After is 2 s after an encoder crash and doubles with each further crash. It is 30 s or more if the node
# has no usable encoder at all.
RETRY_DELAY_MAX_S = 20.0

_Item = TypeVar("_Item")
_T = TypeVar("_T")


async def map_concurrently(work: Callable[[_Item], Awaitable[_T]], items: Iterable[_Item]) -> AsyncGenerator[_T, None]:
    """Yield `await work(item)` for each item in order, with up to `IN_FLIGHT_MAX` calls in flight.

    Close the generator to cancel the remaining calls.
    """
    in_flight: list[asyncio.Future[_T]] = []
    try:
        for item in items:
            if len(in_flight) == IN_FLIGHT_MAX:
                yield await in_flight.pop(0)
            in_flight.append(asyncio.ensure_future(work(item)))
        while in_flight:
            yield await in_flight.pop(0)
    finally:
        for future in in_flight:
            future.cancel()
        await asyncio.gather(*in_flight, return_exceptions=True)  # Otherwise asyncio logs each failure.


class RetryPolicy:
    """Retries a failed request up to twice, after the delay that the node asks for. Retries run one at a time.

    An image that crashes the encoder also fails the rest of its batch, and the last images of a batch may time out on a
    slow encoder. Those images can succeed when sent alone.
    """

    def __init__(self, cache: Client) -> None:
        self._cache = cache
        self._retry_lock = asyncio.Lock()

    async def run(self, call: Callable[[], Awaitable[_T]]) -> _T:
        """Return the result of `call`, retrying transient failures.

        Raises:
            Refused: If the node is reachable but cannot serve the request.
            NoNodeAnswers: If no node is reachable.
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
        """Run `call` once. If it gets no response although the node is up, raise a retryable `Refused` (504)."""
        try:
            return await call()
        except NoNodeAnswers as error:
            try:
                await self._cache.cluster()
            except (NoNodeAnswers, Refused):
                raise error from None
            raise Refused(504, str(error), retry_after_s=0.0) from None


def _retry_delay_s(refusal: Refused) -> float:
    """Return the delay in seconds before the next attempt, or raise `refusal` if retrying is pointless."""
    if refusal.retry_after_s is None or refusal.retry_after_s > RETRY_DELAY_MAX_S:
        raise refusal
    return refusal.retry_after_s
