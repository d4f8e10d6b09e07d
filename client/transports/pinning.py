"""Tells a member which encoder and weights a request would have meant on the client's own node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol, TypeVar

from ...protocol.errors import CorruptPayload
from ...protocol.keys import DIGEST_BYTES, parse_encoder
from ...protocol.problems import ProblemCode
from ..errors import Refused
from .default_encoder import DefaultEncoder, EncoderName
from .http_request import CLUSTER_REQUEST, HttpRequest
from .http_sender import HttpResponse
from .node_queries import CLUSTER_BYTES_MAX
from .own_weights import is_invalidated

_T = TypeVar("_T")


class _Send(Protocol):
    def __call__(self, request: HttpRequest, parse: Callable[[HttpResponse], _T], /) -> Awaitable[_T]: ...


class CannotStandIn(Exception):
    """A member cannot be asked for the weights that the client's own node would have used."""


class PinningSender:
    """Sends requests to the node at `url` through `send`, and adds what `default` says that node must be told."""

    def __init__(self, default: DefaultEncoder, url: str, send: _Send) -> None:
        self._default = default
        self._url = url
        self._send = send

    async def send(self, request: HttpRequest, parse: Callable[[HttpResponse], _T]) -> _T:
        """Return the parsed response. Raises `CannotStandIn` if the client or the node does not know the weights."""
        if request.identify is not None and "encoder" not in request.query:
            return await self._send_default(request, parse)
        selects_weights = request.identify is not None or request.is_put
        if selects_weights and not self._default.follows(self._url):
            return await self._send_named(request, parse)
        return await self._send(request, parse)

    async def _send_default(self, request: HttpRequest, parse: Callable[[HttpResponse], _T]) -> _T:
        """Send a request without an encoder, and name the default one unless the node may choose it."""
        assert request.identify is not None
        default = self._default
        if not default.can_ask(self._url):
            raise CannotStandIn("this client's own node had not loaded its default encoder, which has no name yet")
        if default.name_for(self._url) is None:
            result = await self._send(request, parse)
            if "version" in request.query or default.accept_result(self._url, request.identify(result)):
                return result
        encoder = default.name_for(self._url)
        assert encoder is not None
        named = request.naming(encoder)
        if "version" in request.query:
            return await self._send_named(named, parse)
        if default.kept is None:
            return await self._send_weights(named.with_version(None), encoder, parse)
        result = await self._send(named, parse)
        _check_encoder(request.identify(result), encoder)
        return result

    async def _send_named(self, request: HttpRequest, parse: Callable[[HttpResponse], _T]) -> _T:
        """Send a request with an encoder's name, and add the weights if the node might choose others."""
        name, version = parse_encoder(request.query.get("encoder"), request.query.get("version"))
        if (weights := self._default.weights_for(self._url, name, version)) is None:
            return await self._send(request, parse)
        if weights.exact_version is None:
            raise CannotStandIn(f"this client's own node had not loaded {name}, so its weights are unknown")
        encoder = EncoderName(weights.name, weights.exact_version)
        return await self._send_weights(request, encoder, parse)

    async def _send_weights(
        self, request: HttpRequest, encoder: EncoderName, parse: Callable[[HttpResponse], _T]
    ) -> _T:
        """Send a named `request` for exactly `encoder`. If an invalidation has refused that, send a read as it is.

        A put never gets a second attempt, because the refused weights may have computed its features.
        """
        try:
            if request.is_put:
                await self._check_is_known(encoder)
            result = await self._send(request.with_version(encoder.version), parse)
        except Refused as refusal:
            if refusal.code not in (ProblemCode.STALE_VERSION, ProblemCode.CONFLICT):  # A HEAD gets the general code.
                raise
            # A member that runs other weights and has never heard of these responds in the same way.
            cluster = await self._send(CLUSTER_REQUEST, HttpResponse.json)
            if not is_invalidated(cluster, *encoder):
                raise CannotStandIn(_explain_unknown(encoder)) from None
            if request.is_put:
                raise
            return await self._send(request, parse)
        if request.identify is not None:
            _check_encoder(request.identify(result), encoder)
        return result

    async def _check_is_known(self, encoder: EncoderName) -> None:
        """Raise unless the node knows `encoder`. A put would otherwise declare a version of that spelling.

        A search for an image that does not exist resolves the encoder on every release, and is not counted as a miss.
        """
        query = {"encoder": encoder.name, "version": encoder.version, "source": "local"}
        path = f"/v1/features/{bytes(DIGEST_BYTES).hex()}/similar"
        search = HttpRequest("GET", path, query, {}, None, CLUSTER_BYTES_MAX)
        response = await self._send(search, lambda response: response)
        if response.status == 409:
            raise response.to_error()
        if response.status != 200 and response.to_error().code != ProblemCode.NOT_FOUND:
            raise CannotStandIn(_explain_unknown(encoder))


def _check_encoder(actual: EncoderName | None, expected: EncoderName) -> None:
    if actual is not None and actual.is_model and not actual.matches(expected):
        raise CorruptPayload(f"the response is not from {expected}")


def _explain_unknown(encoder: EncoderName) -> str:
    return f"it does not know {encoder.name}@{encoder.version}, which this client's node uses"
