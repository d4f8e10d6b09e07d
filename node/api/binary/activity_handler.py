"""Reports this node's health and counters to a member."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

import msgspec

from ....protocol import messages
from .response import PeerResponse

if TYPE_CHECKING:
    from ...monitoring.node_status import NodeStatus
    from .responder import Responder


class ActivityHandler:
    def __init__(self, status: NodeStatus) -> None:
        self._status = status

    def register(self, responder: Responder) -> None:
        responder.add_handler(messages.GetActivity, self._respond)

    def _respond(
        self, request: messages.GetActivity, _: memoryview
    ) -> PeerResponse | Coroutine[Any, Any, PeerResponse]:
        return self._report_by_encoder() if request.by_encoder else PeerResponse(self._status.activity())

    async def _report_by_encoder(self) -> PeerResponse:
        blob = msgspec.msgpack.encode(await self._status.encoder_reporter.report())
        return PeerResponse(self._status.activity(), (blob,), len(blob))
