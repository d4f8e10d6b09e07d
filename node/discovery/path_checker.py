"""Finds the members whose path carries small packets but silently drops large ones.

A VPN over LTE or PPPoE can be such an MTU black hole. Probes and handshakes pass, so the member stays alive, but every
transfer stalls until its connection is aborted. An outage aborts connections too, so a test tells the two apart.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from ...common.tasks import TaskSet
from ...protocol import messages
from ...protocol.keys import PACKED_KEY_BYTES

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ...common.network.base import Address
    from ...common.network.peer_connection import PeerConnection
    from .membership import Membership
    from .node_id import NodeId

TIMEOUT_S = 5.0
STALLS_MIN = 2
RECHECK_S = 15.0
CHECKS_MAX = 16  # Further members are checked after a later stall.
# Every release answers this request, which is larger than a jumbo frame.
_LARGE_REQUEST = messages.Has([bytes(PACKED_KEY_BYTES)] * 150, messages.to_ms(TIMEOUT_S / 2))


class PathChecker:
    """Sends a large request over a new connection to each member whose connection has stalled, until one passes."""

    def __init__(self, membership: Membership, dial: Callable[[Address, float], Awaitable[PeerConnection]]) -> None:
        self._membership = membership
        self._dial = dial
        self._stalls: dict[NodeId, int] = {}
        self._tasks: TaskSet[None] = TaskSet()

    def is_stalling(self, node: NodeId) -> bool:
        """Return whether `node` keeps completing handshakes, but not large requests."""
        return self._stalls.get(node, 0) >= STALLS_MIN

    def start_check(self, node: NodeId) -> None:
        if node not in self._stalls and len(self._stalls) < CHECKS_MAX:
            self._stalls[node] = 0
            self._tasks.start(self._check(node))

    async def close(self) -> None:
        await self._tasks.close()

    async def _check(self, node: NodeId) -> None:
        try:
            while await self._test(node):
                self._stalls[node] += 1
                if self.is_stalling(node):
                    await asyncio.sleep(RECHECK_S)
        finally:
            del self._stalls[node]

    async def _test(self, node: NodeId) -> bool:
        """Return whether a handshake with `node` succeeds and a large request then times out."""
        member = self._membership.get(node)
        if member is None or not member.is_in_ring:
            return False
        try:
            connection = await self._dial(member.peer, TIMEOUT_S)
        except (OSError, TimeoutError, ValueError):
            return False
        try:
            if connection.hello.id != node:
                return False
            await connection.request(_LARGE_REQUEST, TIMEOUT_S)
            return connection.is_slow and not connection.lost.is_set()
        finally:
            connection.protocol.abort("the path has been tested")
