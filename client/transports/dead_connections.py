"""Tells a dead HTTP connection from a slow link, a busy node and a node that is down.

A connection dies silently if either device gets a new address, or if a firewall forgets it. Its node still passes
health checks on other connections, so only this module keeps the request from waiting for its whole timeout.

After 1 s of silence, a client suspects a connection if it has not opened, if either end has lost its address, or if
Linux reports that none of the request's packets has arrived. If a new connection then passes a health check, the client
stops using all older ones and repeats the request once. A busy node has acknowledged the request, and a slow link
delivers the request before the check, so neither causes a repeat.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from ...common.network.names import NameNotResolved
from ...common.tasks import TaskSet

if TYPE_CHECKING:
    from .http_sender import HttpSender
    from .node_queries import NodeQueries
    from .progress import Traffic, Transfer

SILENCE_S = 1.0
_SILENCE_MIN_S = 0.02
CHECK_TIMEOUT_S = 2.0  # This allows for a lost SYN.


class DeadConnection(Exception):
    """A request's connection carries nothing, although a new one to the same node works."""


class _Check(NamedTuple):
    started_at: float
    task: asyncio.Task[bool]


class DeadConnectionDetector:
    """Compares the connection of a silent request with a new one. Requests to the same node share that new one."""

    def __init__(self, sender: HttpSender, queries: NodeQueries, traffic: Traffic) -> None:
        self._sender = sender
        self._queries = queries
        self._traffic = traffic
        self._tasks: TaskSet[bool] = TaskSet()
        self._checks: dict[str, _Check] = {}  # Those in flight, by URL.

    async def wait_until_dead(self, transfer: Transfer) -> None:
        """Return once the connection of `transfer` seems cut off, and a later one has passed a health check.

        On a slow link, the request was queued before that check, so it is acknowledged before the check passes.
        """
        now = asyncio.get_running_loop().time
        silence_s = max(_SILENCE_MIN_S, min(SILENCE_S, (transfer.deadline.at - now()) / 4))
        examined_at = -math.inf
        while True:
            attempted_at = transfer.attempted_at
            await asyncio.sleep(max(attempted_at, examined_at) + silence_s - now())
            if transfer.attempted_at > attempted_at:
                continue
            examined_at = now()
            if transfer.connection is not None and not transfer.connection.has_packet_counts:
                with suppress(NameNotResolved):  # Only the name can then show that the node has moved.
                    await self._sender.resolve(transfer.url)
            advanced_at = transfer.advanced_at
            if not _seems_cut_off(transfer, examined_at - silence_s / 2):
                continue
            is_reachable = await self._check_since(transfer.url, attempted_at)
            if is_reachable and transfer.attempted_at == attempted_at and _seems_cut_off(transfer, advanced_at):
                return

    async def close(self) -> None:
        """Cancel the checks in flight."""
        await self._tasks.close()

    async def _check_since(self, url: str, since: float) -> bool:
        """Return whether `url` passes a health check on a connection that was opened after `since`."""
        if url not in self._checks:
            self._checks[url] = _Check(asyncio.get_running_loop().time(), self._tasks.start(self._check(url)))
            self._checks[url].task.add_done_callback(lambda _: self._checks.pop(url))
        check = self._checks[url]
        await asyncio.wait([check.task])  # Canceling one request must not cancel the check.
        return not check.task.cancelled() and check.task.result() and check.started_at >= since

    async def _check(self, url: str) -> bool:
        with suppress(NameNotResolved):
            await self._sender.resolve(url)  # A health check would use the address that may have died.
        if not await self._queries.probe(url, CHECK_TIMEOUT_S, uses_pool=False):
            return False
        self._traffic.record_life(url, asyncio.get_running_loop().time())
        return True


def _seems_cut_off(transfer: Transfer, since: float) -> bool:
    """Return whether nothing of `transfer` has arrived, or it has lost an address and not advanced after `since`."""
    connection = transfer.connection
    if connection is None:
        return transfer.is_connecting and not transfer.is_resolving
    return connection.is_unacknowledged() or (transfer.advanced_at <= since and connection.has_lost_address())
