"""The call that finds pictures like another one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aiohttp import web

from ...protocol import api
from ...protocol.errors import InvalidValue
from ...protocol.keys import format_digest
from ..lookup.similar import READING_S
from .answers import json_response
from .query import PARAMETERS, Ask, deadline, digest_in, whole

if TYPE_CHECKING:
    from .face import NodeFace
    from .features import FeaturesApi

COUNT_USUAL, COUNT_MAX = 10, 1000
SIMILAR_PARAMETERS = (*PARAMETERS, "k")


class SimilarApi:
    """The handler of /v1/features/DIGEST/similar on one node."""

    def __init__(self, node: NodeFace, features: FeaturesApi) -> None:
        self._node = node
        self._features = features

    def routes(self) -> list[web.RouteDef]:
        """Its path, which must stand before that of /v1/features/DIGEST: DIGEST matches anything there."""
        return [web.get("/v1/features/{digest:[^/]*}/similar", self.similar, allow_head=False)]

    async def similar(self, request: web.Request) -> web.StreamResponse:
        """GET /v1/features/DIGEST/similar: the pictures that are most like this one."""
        digest, ask = digest_in(request), Ask.of(request, SIMILAR_PARAMETERS)
        count = whole("k", request.query.get("k", str(COUNT_USUAL)), COUNT_MAX)
        if ask.namespace is not None:
            raise InvalidValue(
                "similar pictures are not looked for in a namespace: nodes do not know which are in it; "
                "compare with those that you know, by edgecache similar --names DIR, or among= in Python"
            )
        async with deadline(ask):
            found, headers = await self._features.find(request, digest, ask)
            patience_s = min(READING_S, ask.timeout_s / 2)
            similar = await self._node.lookup.similar(found.payload, count, reach=ask.reach, patience_s=patience_s)
        encoder = found.payload.key.encoder
        body = api.Similar(
            digest=format_digest(digest),
            encoder=encoder.name,
            version=self._node.versions.registry.version_of(encoder),
            node=self._node.name,
            compared=similar.compared,
            unread=similar.unread,
            asked=similar.asked,
            answered=similar.answered,
            similar=[api.SimilarImage(format_digest(other), cosine) for other, cosine in similar.found],
        )
        return json_response(body, headers=headers)
