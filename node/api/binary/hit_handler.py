"""Receives the members' hit reports, and their requests for this node's."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ....protocol import messages
from .response import PeerResponse

if TYPE_CHECKING:
    from ...peers.replication.hit_reporter import HitReporter
    from .responder import Responder


class HitHandler:
    def __init__(self, reporter: HitReporter) -> None:
        self._reporter = reporter

    def register(self, responder: Responder) -> None:
        responder.add_handler(messages.WantHits, self._handle_request)
        responder.add_handler(messages.ReportHits, self._handle_report)

    def _handle_request(self, request: messages.WantHits, _: memoryview) -> PeerResponse:
        self._reporter.on_request(request.node)
        return PeerResponse(messages.Done(1))

    def _handle_report(self, report: messages.ReportHits, _: memoryview) -> PeerResponse:
        wants_more = self._reporter.on_report(report.encoder, report.images)
        return PeerResponse(messages.Done(int(wants_more)))
