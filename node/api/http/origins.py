"""The endpoint through which a program reports whether it has edited a cached function."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aiohttp import web

from ....protocol import api
from ....protocol.keys import EncoderIdentity
from ...lookup.query import deadline
from .bodies import defer_continue
from .query import parse_query

if TYPE_CHECKING:
    from .backend import Backend
    from .features import FeaturesApi


class OriginsApi:
    """Handles POST /v1/origins."""

    def __init__(self, node: Backend, features: FeaturesApi) -> None:
        self._node = node
        self._bodies = features.bodies

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/v1/origins", self.report, expect_handler=defer_continue)]

    async def report(self, request: web.Request) -> web.StreamResponse:
        """Record whether a cached function has been edited since it stored its results.

        After an edit, reads by image are refused, because they would return the old code's results.
        """
        async with deadline(parse_query(request)):
            report = await self._bodies.read_json(request, api.OriginReport)
        encoder = EncoderIdentity.declared(report.encoder, report.version)
        self._node.edit_guard.record_origin(encoder, is_first=report.is_first)
        return web.Response(status=204)
