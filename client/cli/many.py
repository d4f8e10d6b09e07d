"""Sends many requests through one client: several at once, results in order, and retries when a node is busy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, TypeVar

from ..errors import NoNodeAnswers, Refused

if TYPE_CHECKING:
    from ..client import Client

# A node encodes so many in one batch.
AT_ONCE = 8
# A node says when to retry: 2 s after its encoder died, twice as long after each further death, and 30 s or more if it
# has no encoder that could ever answer.
WAIT_MAX_S = 20.0

_Item = TypeVar("_Item")
_T = TypeVar("_T")


async def in_order(work: Callable[[_Item], Awaitable[_T]], items: Iterable[_Item]) -> AsyncGenerator[_T, None]:
    """What `work` makes of each of `items`, in their order, with up to AT_ONCE under way. Close it when done."""
    under_way: list[asyncio.Future[_T]] = []
    try:
        for item in items:
            if len(under_way) == AT_ONCE:
                yield await under_way.pop(0)
            under_way.append(asyncio.ensure_future(work(item)))
        while under_way:
            yield await under_way.pop(0)
    finally:
        for future in under_way:
            future.cancel()
        await asyncio.gather(*under_way, return_exceptions=True)  # or asyncio would log each that failed


class Patience:
    """Repeats a request that a node could not serve, up to twice, one at a time, when the node says.

    A picture that kills the encoder makes those in the same batch fail too, and a slow encoder may finish the last of
    several too late. Neither is the fault of those pictures.
    """

    def __init__(self, cache: Client) -> None:
        self._cache = cache
        self._alone = asyncio.Lock()

    async def ask(self, call: Callable[[], Awaitable[_T]]) -> _T:
        """The result of `call`. Refused if a living node will not or cannot answer; NoNodeAnswers if none lives."""
        try:
            return await self._once(call)
        except Refused as refusal:
            await asyncio.sleep(_pause_s(refusal))
        async with self._alone:
            try:
                return await self._once(call)
            except Refused as refusal:
                await asyncio.sleep(_pause_s(refusal))
            return await self._once(call)

    async def _once(self, call: Callable[[], Awaitable[_T]]) -> _T:
        try:
            return await call()
        except NoNodeAnswers as error:
            try:
                await self._cache.cluster()
            except (NoNodeAnswers, Refused):
                raise error from None
            raise Refused(504, str(error), retry_after_s=0.0) from None


def _pause_s(refusal: Refused) -> float:
    """How long to wait before the next try; raises `refusal` if another try is useless."""
    if refusal.retry_after_s is None or refusal.retry_after_s > WAIT_MAX_S:
        raise refusal
    return refusal.retry_after_s
