"""Errors and retries for lookups that end without a conclusive result.

A miss is certain only if every node that may hold the key has responded. Otherwise the lookup raises `InconclusiveMiss`
instead of returning None.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from ..protocol.errors import EdgeCacheError

_T = TypeVar("_T")


# The default wait for unresponsive members, which covers a brief stall. A lost member is declared dead after about 10
# s, and requests then stop waiting for it.
WAIT_DEFAULT_S = 5.0
# Retries use exponential backoff with a factor of 1.5.
BACKOFF_INITIAL_S, BACKOFF_MAX_S = 0.1, 0.5
# The Retry-After for clients. By then, an unresponsive member has recovered or will soon be declared dead.
RETRY_S = 5.0
LISTED_NODES_MAX = 8  # The number of node names in one error message.


class InconclusiveMiss(EdgeCacheError):
    """The features were not found, but a node or tier that may hold them did not respond."""

    def __init__(self, reason: str, *, is_persistent: bool = False) -> None:
        """Set `is_persistent` if a retry within seconds is unlikely to succeed."""
        super().__init__(reason)
        self.is_persistent = is_persistent

    @property
    def detail(self) -> str:
        """The explanation that a client receives."""
        return f"not all nodes that may hold these features have responded: {self}"


class ConcurrentWrite(InconclusiveMiss):
    """A write arrived during the lookup, so finding nothing does not prove a miss."""

    def __init__(self) -> None:
        super().__init__("the key was written during the lookup")


def unresponsive_error(names: Sequence[str]) -> InconclusiveMiss:
    """Build an error that lists the unresponsive nodes in `names`."""
    listed = ", ".join(names[:LISTED_NODES_MAX]) + (
        f" and {len(names) - LISTED_NODES_MAX} more" if len(names) > LISTED_NODES_MAX else ""
    )
    return InconclusiveMiss(f"{listed} did not respond")


async def retry_until_deadline(
    attempt: Callable[[], Awaitable[_T]],
    wait_s: float | None,
    now: Callable[[], float],
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> _T:
    """Return the result of `attempt`, retrying with backoff for up to `wait_s` while it raises `InconclusiveMiss`.

    If `wait_s` is None, the default applies and persistent errors are raised immediately.
    """
    deadline = now() + (WAIT_DEFAULT_S if wait_s is None else wait_s)
    backoff_s = BACKOFF_INITIAL_S
    while True:
        try:
            return await attempt()
        except InconclusiveMiss as error:
            if now() >= deadline or (error.is_persistent and wait_s is None):
                raise
        await sleep(min(backoff_s, max(0.0, deadline - now())))
        backoff_s = min(1.5 * backoff_s, BACKOFF_MAX_S)
