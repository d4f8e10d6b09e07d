"""Sends a member the piece of a state that it asks for."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ....protocol import messages
from .response import MISSING, PeerResponse

if TYPE_CHECKING:
    from ....common.stats import Stats
    from ...states.state_store import StateStore
    from .responder import Responder


class StateHandler:
    def __init__(self, states: StateStore, stats: Stats) -> None:
        self._states = states
        self._stats = stats

    def register(self, responder: Responder) -> None:
        responder.add_handler(messages.GetPiece, self._respond)

    async def _respond(self, request: messages.GetPiece, _: memoryview) -> PeerResponse:
        found = await self._states.read(request.digest, request.start, request.size)
        if found is None:
            return MISSING
        data, total_bytes = found
        self._stats.bytes_out += len(data)
        return PeerResponse(messages.Piece(total_bytes), (data,), len(data))
