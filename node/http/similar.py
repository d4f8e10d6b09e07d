"""The similarity search and label endpoints."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from aiohttp import web

from ...protocol import api
from ...protocol.coverage import describe_gaps
from ...protocol.errors import InvalidValue
from ...protocol.keys import format_digest
from ...protocol.labels import create_label, parse_label_query
from ...protocol.links import label_encoder
from ...protocol.pooling import resolve_pooling
from ..lookup.query import deadline
from ..similarity.index import INDEXING_WAIT_S
from .bodies import defer_continue
from .problems import Problem
from .query import PARAMETERS, parse_path_digest, parse_positive_int, parse_query
from .responses import json_response

if TYPE_CHECKING:
    from ..node import Node
    from .features import FeaturesApi

COUNT_DEFAULT, COUNT_MAX = 10, 1000
SIMILAR_PARAMETERS = (*PARAMETERS, "k", "pooling", "camera", "since", "until")


class SimilarApi:
    """Handles GET /v1/features/DIGEST/similar and POST /v1/features/DIGEST/labels."""

    def __init__(self, node: Node, features: FeaturesApi) -> None:
        self._node = node
        self._features = features

    def routes(self) -> list[web.RouteDef]:
        """Return the routes. Register them before /v1/features/DIGEST, whose pattern would also match."""
        return [
            web.get("/v1/features/{digest:[^/]*}/similar", self.similar, allow_head=False),
            web.post("/v1/features/{digest:[^/]*}/labels", self.add_label, expect_handler=defer_continue),
        ]

    async def similar(self, request: web.Request) -> web.StreamResponse:
        """Respond with the `k` images that are most similar to the one in the path."""
        digest, query = parse_path_digest(request), parse_query(request, SIMILAR_PARAMETERS)
        count = parse_positive_int("k", request.query.get("k", str(COUNT_DEFAULT)), COUNT_MAX)
        camera, since, until = map(request.query.get, ("camera", "since", "until"))
        where = parse_label_query(camera, since, until, time.time())
        if query.namespace is not None:
            raise InvalidValue(
                "Similarity search is not available in a namespace, because nodes cannot list its images. "
                "Supply the candidates with edgecache similar --names DIR, or among= in Python."
            )
        async with deadline(query):
            found = self._features.require(await self._node.reads.fetch(digest, query), request, digest, query)
            pooling = resolve_pooling(found.payload.key.encoder, found.payload.tokens, request.query.get("pooling"))
            wait_s = min(INDEXING_WAIT_S, query.timeout_s / 2)
            similar = await self._node.similarity.search(
                found.payload, count, scope=query.scope, wait_s=wait_s, pooling=pooling, where=where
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
            similar=[
                api.SimilarImage(format_digest(other), cosine, similar.labels.get(other, []))
                for other, cosine in similar.found
            ],
            warning=describe_gaps(similar.compared, similar.unread, similar.queried, similar.responded),
        )
        return json_response(body, headers=self._features.encoder_header(encoder))

    async def add_label(self, request: web.Request) -> web.StreamResponse:
        """Add a label to the cached features of the image in the path."""
        digest, query = parse_path_digest(request), parse_query(request)
        if query.namespace is not None:
            raise InvalidValue("Labels are not available in a namespace, because nodes never search its images.")
        async with deadline(query):
            body = await self._features.bodies.read_json(request, api.NewLabel)
            label = create_label(body.name, body.camera, body.time, time.time())
            found = self._features.require(await self._node.reads.fetch(digest, query), request, digest, query)
            await self._node.encoders.announce(label_encoder(found.payload.key.encoder.digest))
            if not await self._node.labels.add(found.payload, label, query.fence):
                raise Problem(507, "No node has room for the label.")
        return web.Response(status=204)
