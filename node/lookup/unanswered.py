"""Errors and retries for lookups that end without a conclusive result.

A miss is certain only if every node that may hold the key has responded. Otherwise the lookup raises `InconclusiveMiss`
instead of returning None.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from ...protocol.errors import EdgeCacheError

if TYPE_CHECKING:
    pass

_T = TypeVar("_T")


# The default wait for unresponsive members, which covers a brief stall. A lost member is declared dead after about 10
# s, and requests then stop waiting for it.
PATIENCE_S = 5.0
# Retries use exponential backoff with a factor of 1.5.
AGAIN_FIRST_S, AGAIN_MAX_S = 0.1, 0.5
# The Retry-After for clients. By then, an unresponsive member has recovered or will soon be declared dead.
RETRY_S = 5.0
NAMED_MAX = 8  # The number of node names in one error message.


class Unanswered(EdgeCacheError):
    """The features were not found, but a node or tier that may hold them did not respond."""

    def __init__(self, why: str, *, is_lasting: bool = False) -> None:
        """Set `is_persistent` if a retry within seconds is unlikely to succeed."""
        super().__init__(why)
        self.is_lasting = is_lasting


class Overwritten(Unanswered):
    """A write arrived during the lookup, so finding nothing does not prove a miss."""

    def __init__(self) -> None:
        super().__init__("the key was written during the lookup")


def silent(names: Sequence[str]) -> Unanswered:
    """Build an error that lists the unresponsive nodes in `names`."""
    listed = ", ".join(names[:NAMED_MAX]) + (f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else "")
    return Unanswered(f"{listed} did not respond")


async def patiently(ask: Callable[[], Awaitable[_T]], patience_s: float | None, now: Callable[[], float]) -> _T:
    """Return the result of `attempt`, retrying with backoff for up to `wait_s` while it raises `InconclusiveMiss`.

    If `wait_s` is None, the default applies and persistent errors are raised immediately.
    """
    deadline = now() + (PATIENCE_S if patience_s is None else patience_s)
    backoff_s = AGAIN_FIRST_S
    while True:
        try:
            return await ask()
        except Unanswered as error:
            if now() >= deadline or (error.is_lasting and patience_s is None):
                raise
        await asyncio.sleep(min(backoff_s, max(0.0, deadline - now())))
        backoff_s = min(1.5 * backoff_s, AGAIN_MAX_S)
