"""Keeps the verdicts on departed members up to date.

At the moment of a departure, this node may not yet know about the latest copies on other members. It may also lack the
departed member's key list, or have an old version of it. It therefore judges again, and asks others for their verdicts.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import TYPE_CHECKING

from ...common.tasks import Job
from ...compat import aio
from ...protocol import messages

if TYPE_CHECKING:
    from ..discovery.connection_pool import ConnectionPool
    from ..discovery.membership import Membership
    from .known_members import KnownMembers

DELAYS_S = 1.0, 2.0, 4.0, 8.0
INTERVAL_S = 30.0  # Afterward, for as long as a member is away or not recopied.
TIMEOUT_S = 2.0


class AbsenceReviewer:
    """Reviews the verdicts of `known` several times after each departure, and periodically while one may change."""

    def __init__(
        self, known: KnownMembers, membership: Membership, connections: ConnectionPool, rng: random.Random
    ) -> None:
        self._known = known
        self._membership = membership
        self._connections = connections
        self._rng = rng
        self._has_departure = asyncio.Event()

    def record_departure(self) -> None:
        self._has_departure.set()

    async def run(self) -> None:
        job = Job("Reviewing absent members")
        while True:
            async with job:
                with suppress(TimeoutError):
                    async with aio.timeout(INTERVAL_S):
                        await self._has_departure.wait()
                if self._has_departure.is_set():
                    self._has_departure.clear()
                    for delay_s in DELAYS_S:
                        await asyncio.sleep(delay_s)
                        await self._review()
                elif self._known.absent() or self._known.has_revocable_verdict():
                    await self._review()

    async def _review(self) -> None:
        self._known.review()
        members = [member for member in self._membership.in_ring() if self._connections.is_healthy(member.id)]
        if not members:
            return
        # A large member is the most likely to have room for every key list.
        (member,) = self._rng.choices(members, [1 + member.capacity_bytes for member in members])
        if (connection := await self._connections.connect(member.id, TIMEOUT_S)) is not None:
            reply = await connection.request(messages.GetState(), TIMEOUT_S)
            if reply is not None and isinstance(reply.response, messages.State):
                self._known.merge(reply.response.absences)
