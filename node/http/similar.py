"""The similarity search endpoint."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aiohttp import web

from ...protocol import api
from ...protocol.coverage import describe_gaps
from ...protocol.errors import InvalidValue
from ...protocol.keys import format_digest
from ...protocol.pooling import resolve_pooling
from ..lookup.similarity_index import INDEXING_WAIT_S
from .query import PARAMETERS, FeatureQuery, deadline, parse_path_digest, parse_positive_int
from .responses import json_response

if TYPE_CHECKING:
    from .features import FeaturesApi
    from .node_api import NodeApi

COUNT_DEFAULT, COUNT_MAX = 10, 1000
SIMILAR_PARAMETERS = (*PARAMETERS, "k", "pooling")


class SimilarApi:
    """Handles GET /v1/features/DIGEST/similar."""

    def __init__(self, node: NodeApi, features: FeaturesApi) -> None:
        self._node = node
        self._features = features

    def routes(self) -> list[web.RouteDef]:
        """Return the route. Register it before /v1/features/DIGEST, whose pattern would also match it."""
        return [web.get("/v1/features/{digest:[^/]*}/similar", self.similar, allow_head=False)]

    async def similar(self, request: web.Request) -> web.StreamResponse:
        """Respond with the `k` images that are most similar to the one in the path."""
        digest, query = parse_path_digest(request), FeatureQuery.from_request(request, SIMILAR_PARAMETERS)
        count = parse_positive_int("k", request.query.get("k", str(COUNT_DEFAULT)), COUNT_MAX)
        if query.namespace is not None:
            raise InvalidValue(
                "Similarity search is not available in a namespace, because nodes cannot list its images. "
                "Supply the candidates with edgecache similar --names DIR, or among= in Python."
            )
        async with deadline(query):
            found, headers = await self._features.find(request, digest, query)
            pooling = resolve_pooling(found.payload.key.encoder, found.payload.tokens, request.query.get("pooling"))
            wait_s = min(INDEXING_WAIT_S, query.timeout_s / 2)
            similar = await self._node.lookup.find_similar(
                found.payload, count, scope=query.scope, wait_s=wait_s, pooling=pooling
            )
        encoder = found.payload.key.encoder
        body = api.Similar(
            digest=format_digest(digest),
            encoder=encoder.name,
            version=self._node.versions.registry.version_of(encoder),
            node=self._node.name,
            compared=similar.compared,
            unread=similar.unread,
            asked=similar.queried,
            answered=similar.responded,
            similar=[api.SimilarImage(format_digest(other), cosine) for other, cosine in similar.found],
            warning=describe_gaps(similar.compared, similar.unread, similar.queried, similar.responded),
        )
        return json_response(body, headers=headers)
