"""The endpoints through which programs share the states of language models."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aiohttp import web

from ....protocol.connection import BLOB_BYTES_MAX
from ....protocol.errors import InvalidValue
from ....protocol.keys import parse_digest
from ....protocol.links import STATES_ENCODER
from ....protocol.states import HOLDER_HEADER, PIECE_BYTES_MAX, STATES_PATH, TOTAL_HEADER
from .bodies import OCTET_STREAM, defer_continue
from .problems import Problem
from .query import parse_positive_int, parse_query
from .transfers import upload_deadline

if TYPE_CHECKING:
    from ...lookup.query import FeatureQuery
    from .backend import Backend
    from .features import FeaturesApi

GET_STATE_PARAMETERS = ("start", "size", "holder")
PUT_STATE_PARAMETERS = ("timeout_ms",)


class StatesApi:
    """Handles GET and PUT /v1/states/DIGEST."""

    def __init__(self, node: Backend, features: FeaturesApi) -> None:
        self._node = node
        self._bodies = features.bodies

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get(STATES_PATH + "/{digest}", self.get_piece, allow_head=False),
            web.put(STATES_PATH + "/{digest}", self.put, expect_handler=defer_continue),
        ]

    async def get_piece(self, request: web.Request) -> web.StreamResponse:
        """Respond with a range of a state."""
        _parse_query(request, GET_STATE_PARAMETERS)
        given = request.query
        digest = parse_digest(request.match_info["digest"])
        start = given.get("start", "0")
        start_byte = 0 if start == "0" else parse_positive_int("start", start, BLOB_BYTES_MAX)
        size_bytes = parse_positive_int("size", given.get("size", str(PIECE_BYTES_MAX)), PIECE_BYTES_MAX)
        piece = await self._node.state_reader.read(digest, start_byte, size_bytes, given.get("holder"))
        if piece is None:
            raise Problem(404, "no member that has responded holds this state")
        headers = {TOTAL_HEADER: str(piece.total_bytes), HOLDER_HEADER: piece.holder}
        return web.Response(body=piece.data, content_type=OCTET_STREAM, headers=headers)

    async def put(self, request: web.Request) -> web.StreamResponse:
        """Store a state on this node's disk."""
        query = _parse_query(request, PUT_STATE_PARAMETERS)
        digest = parse_digest(request.match_info["digest"])
        async with (
            upload_deadline(query) as on_progress,
            self._bodies.read(request, BLOB_BYTES_MAX, on_progress) as body,
        ):
            if not body:
                raise InvalidValue("The body is empty. Send an encrypted state.")
            await self._node.encoders.announce(STATES_ENCODER)  # `clear` finds an encoder by its name.
            await self._node.states.put(digest, body)
        return web.Response(status=204)


def _parse_query(request: web.Request, allowed: tuple[str, ...]) -> FeatureQuery:
    query = parse_query(request, allowed)
    if query.namespace is not None:
        raise InvalidValue("A state takes no namespace header, because its digest already includes the namespace.")
    return query
