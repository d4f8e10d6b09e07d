"""Errors and retries for lookups that end without a conclusive result."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from ...protocol.errors import EdgeCacheError

if TYPE_CHECKING:
    pass

_T = TypeVar("_T")


# How long a request without a time limit waits for silent members. A device that hung for a moment has answered by
# then. The members declare a lost one dead after some 10 s, and no request waits for it from then on.
PATIENCE_S = 5.0
# It asks again after 0.1 s, then after half as long again each time, up to half a second.
AGAIN_FIRST_S, AGAIN_MAX_S = 0.1, 0.5
# When a caller should ask again: a silent member has then answered, or will soon be declared dead.
RETRY_S = 5.0
NAMED_MAX = 8  # in one message


class Unanswered(EdgeCacheError):
    """No node that answers has the features, and some that may have them do not answer."""

    def __init__(self, why: str, *, is_lasting: bool = False) -> None:
        """`is_lasting`: this is unlikely to change within seconds."""
        super().__init__(why)
        self.is_lasting = is_lasting


class Overwritten(Unanswered):
    """A write arrived during the lookup, so finding nothing does not prove a miss."""

    def __init__(self) -> None:
        super().__init__("the key was written during the lookup")


def silent(names: Sequence[str]) -> Unanswered:
    """The error for nodes that do not answer, by their names."""
    shown = ", ".join(names[:NAMED_MAX]) + (f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else "")
    return Unanswered(f"{shown} {'does' if len(names) == 1 else 'do'} not answer")


async def patiently(ask: Callable[[], Awaitable[_T]], patience_s: float | None, now: Callable[[], float]) -> _T:
    """The result of `ask`, which is repeated while it raises `Unanswered`: for `patience_s`, or the usual time.

    Without `patience_s`, it gives up at once if the trouble is lasting.
    """
    until = now() + (PATIENCE_S if patience_s is None else patience_s)
    again_s = AGAIN_FIRST_S
    while True:
        try:
            return await ask()
        except Unanswered as unanswered:
            if now() >= until or (unanswered.is_lasting and patience_s is None):
                raise
        await asyncio.sleep(min(again_s, max(0.0, until - now())))
        again_s = min(1.5 * again_s, AGAIN_MAX_S)
