"""Keeps the body of a write whose fence expired on the way, so that its client need not upload it again.

A kept body has no effect by itself. The client confirms it in a new request with a new fence, which the node treats
exactly as if it had carried the body.
"""

from __future__ import annotations

import asyncio
import secrets
from typing import TYPE_CHECKING, NamedTuple

from ....protocol.fences import FenceExpired

if TYPE_CHECKING:
    from .body_reservation import BodyReservation

# A round trip with several retransmissions, but less than other requests wait for memory.
KEEP_S = 15.0
KEPT_BODIES_MAX = 512
TICKET_CHARS = 32


class _KeptBody(NamedTuple):
    body: bytes
    reservation: BodyReservation
    timer: asyncio.TimerHandle


class KeptBodies:
    """The bodies that await confirmation, each with its request memory."""

    def __init__(self) -> None:
        self._kept: dict[tuple[str, str], _KeptBody] = {}

    def keep(self, target: str, body: bytes, reservation: BodyReservation) -> str:
        """Take over `reservation`, and return the ticket with which one request for `target` can claim `body`."""
        if len(self._kept) >= KEPT_BODIES_MAX:
            self._discard(*next(iter(self._kept)))
        ticket = secrets.token_hex(TICKET_CHARS // 2)
        timer = asyncio.get_running_loop().call_later(KEEP_S, self._discard, target, ticket)
        self._kept[target, ticket] = _KeptBody(body, reservation, timer)
        return ticket

    def claim(self, target: str, ticket: str) -> tuple[bytes, BodyReservation]:
        """Remove and return a body and its reservation. Raises `FenceExpired` if there is none for `ticket`."""
        kept = self._kept.pop((target, ticket), None)
        if kept is None:
            raise FenceExpired("The node no longer has the body of this write. Send it again.")
        kept.timer.cancel()
        return kept.body, kept.reservation

    def _discard(self, target: str, ticket: str) -> None:
        _, reservation = self.claim(target, ticket)
        reservation.release()
