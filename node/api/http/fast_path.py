"""Serves single and batch memory hits without aiohttp's request handling, for a fraction of the CPU time.

A request's headers are parsed and validated once, by the same code as on the slow path. The result is cached under the
raw header bytes, excluding the digest. Anything unusual falls back to aiohttp.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from email.utils import formatdate
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from aiohttp import hdrs, web
from aiohttp.http import HttpRequestParser
from aiohttp.http_exceptions import HttpProcessingError

from ....common.tasks import INLINE_BYTES_MAX
from ....protocol import api
from ....protocol.errors import EdgeCacheError
from ....protocol.features import Source
from ....protocol.http import TIMEOUT_HEADER, BatchMediaType, MediaType
from ....protocol.keys import DIGEST_BYTES, parse_digest
from ...lookup.query import FeatureQuery
from .bodies import check_json, parse_json
from .problems import COMMON_HEADERS, Problem
from .query import GET_PARAMETERS, PARAMETERS, parse_query
from .responses import (
    accepts_version_2,
    body_size,
    etag,
    iter_body,
    negotiate_media_type,
    origin_metadata,
    serialize_batch,
    source_headers,
)

if TYPE_CHECKING:
    from ....protocol.payload import Payload
    from ...lookup.memory_reader import MemoryReader
    from .access_guard import AccessGuard
    from .backend import Backend
    from .cors import CorsPolicy
    from .load_shedding import LoadShedder
    from .metrics import Metrics

Buffer = bytes | memoryview

REQUEST_PREFIXES = _GET, _BATCH = b"GET /v1/features/", b"POST /v1/features:batchGet"
_ALGORITHM = b"sha256:"
_HEADERS_END = b"\r\n\r\n"
# Any other header could change the meaning of a request. Java's client offers an HTTP/2 upgrade in every request.
_SUPPORTED_HEADERS = frozenset(
    name.lower()
    for name in (
        hdrs.HOST, hdrs.USER_AGENT, hdrs.ACCEPT, hdrs.ACCEPT_ENCODING, hdrs.ACCEPT_LANGUAGE, hdrs.CONNECTION,
        hdrs.CONTENT_TYPE, hdrs.CONTENT_LENGTH, hdrs.AUTHORIZATION, "EdgeCache-Namespace", hdrs.UPGRADE,
        "HTTP2-Settings", TIMEOUT_HEADER,
        # Browsers add these.
        hdrs.ORIGIN, hdrs.REFERER, hdrs.CACHE_CONTROL, hdrs.PRAGMA, "Priority", "Sec-Fetch-Dest", "Sec-Fetch-Mode",
        "Sec-Fetch-Site", "Sec-CH-UA", "Sec-CH-UA-Mobile", "Sec-CH-UA-Platform",
    )
)  # fmt: skip
# Larger batches are streamed with backpressure on the slow path, because buffered payloads cannot be evicted.
BATCH_BYTES_MAX = 8 * 1024 * 1024
# Up to this size, copying a chunk is faster than sending it as a separate buffer.
JOINED_BYTES_MAX = 16 * 1024


class ParsedRequest(NamedTuple):
    """A validated request without its digest, and a template for the response headers."""

    query: FeatureQuery
    encoder: bytes
    """The digest of the encoder's identity."""
    encoder_name: str
    """The encoder's NAME@VERSION."""
    media_type: str
    is_decoded: bool
    reads_version_2: bool
    stream: str
    body_bytes: int
    closes: bool
    """Whether to close the connection after the response."""
    header_template: bytes
    """The status line and headers, with %-placeholders for values that depend on the payload."""

    def can_serve(self, payload: Payload | None) -> bool:
        """Return whether `payload` exists, has enough fidelity, and needs no conversion or metadata header."""
        if payload is None or payload.fidelity < self.query.min_fidelity:
            return False
        return payload.is_version_1 or (not payload.note_bytes and (self.is_decoded or self.reads_version_2))


class RawResponse(NamedTuple):
    """A serialized HTTP response, and whether to close the connection after it."""

    parts: Sequence[Buffer]
    closes: bool


class HttpFastPath:
    """Builds responses to raw HTTP requests directly from the memory tier."""

    def __init__(
        self, node: Backend, guard: AccessGuard, cors: CorsPolicy, shedder: LoadShedder, metrics: Metrics
    ) -> None:
        self._node = node
        self._guard = guard
        self._cors = cors
        self._shedder = shedder
        self._metrics = metrics
        self._memory: MemoryReader[ParsedRequest] = node.lookup.memory_reader(node.access_log)
        self._date = 0, b""

    def respond(self, connection: web.RequestHandler, data: bytes) -> RawResponse | None:
        """Return the response to `data`, which must start with one of `REQUEST_PREFIXES`.

        Returns None, leaving the request to aiohttp, unless `data` is exactly one request whose keys are all in memory.
        """
        if self._shedder.is_full:
            return None
        return (
            self._respond_to_get(connection, data)
            if data.startswith(_GET)
            else self._respond_to_batch(connection, data)
        )

    def _respond_to_get(self, connection: web.RequestHandler, data: bytes) -> RawResponse | None:
        """Return the response to a GET request, or None to fall back to aiohttp."""
        started = time.perf_counter()
        digits_at = len(_GET) + (len(_ALGORITHM) if data.startswith(_ALGORITHM, len(_GET)) else 0)
        rest_at = digits_at + 2 * DIGEST_BYTES
        try:
            digest = bytes.fromhex(data[digits_at:rest_at].decode("ascii"))
        except ValueError:
            return None
        if len(digest) != DIGEST_BYTES:  # `fromhex` skips spaces
            return None
        if (request := self._parse_cached(connection, data, data[rest_at:])) is None:
            return None
        key = request.query.storage_digest(digest) + request.encoder
        payload = self._memory.peek(key)
        if (
            payload is None
            or not request.can_serve(payload)
            or (request.is_decoded and payload.nbytes > INLINE_BYTES_MAX)
        ):
            return None
        self._memory.record_hits((key,), request.stream)
        found_at = time.perf_counter()
        parts = cast(list[Buffer], list(iter_body(payload, request.media_type)))
        fields = {
            b"digest": digest.hex().encode(),
            b"tag": etag(payload, request.media_type).encode(),
            b"codec": payload.codec.label.encode(),
            b"fidelity": payload.fidelity,
            b"decode": 1000 * (time.perf_counter() - found_at),
        }
        self._metrics.observe_request("GET", "/v1/features/{digest}", 200, time.perf_counter() - started)
        return self._build_response(request, body_size(payload, request.media_type), parts, found_at - started, fields)

    def _respond_to_batch(self, connection: web.RequestHandler, data: bytes) -> RawResponse | None:
        """Return the response to a batchGet request, or None to fall back to aiohttp."""
        started = time.perf_counter()
        head, _, body = data.partition(_HEADERS_END)
        request = self._parse_cached(connection, data, head[len(_BATCH) :])
        if request is None or len(body) != request.body_bytes:
            return None
        try:
            digests = {name: parse_digest(name) for name in parse_json(body, api.Digests).digests}
        except (Problem, EdgeCacheError):
            return None
        keys = [request.query.storage_digest(digest) + request.encoder for digest in digests.values()]
        payloads = dict(zip(digests, self._memory.peek_many(keys), strict=True))
        if not all(map(request.can_serve, payloads.values())):
            return None
        metadata = {"encoder": request.encoder_name, "missing": "[]"}
        if not request.is_decoded:
            metadata |= origin_metadata(dict.fromkeys(digests, (Source.MEMORY, self._node.name)))
        try:
            size, parts = serialize_batch(cast(dict[str, "Payload"], payloads), metadata, request.media_type)
        except Problem:  # The slow path reports that the batch is too large.
            return None
        if size > BATCH_BYTES_MAX:
            return None
        self._memory.record_hits(list(dict.fromkeys(keys)))
        response = self._build_response(request, size, list(parts), time.perf_counter() - started, {})
        self._metrics.observe_request("POST", "/v1/features:batchGet", 200, time.perf_counter() - started)
        return response

    def _build_response(
        self, request: ParsedRequest, size: int, parts: list[Buffer], lookup_s: float, fields: Mapping[bytes, object]
    ) -> RawResponse:
        """Fill the header template with `fields` and prepend it to the body `parts`, which total `size` bytes."""
        common = {b"size": size, b"lookup": 1000 * lookup_s, b"date": self._format_date()}
        is_small = size <= JOINED_BYTES_MAX * len(parts)
        parts = [request.header_template % {**fields, **common}, *parts]
        return RawResponse([b"".join(parts)] if is_small else parts, request.closes)

    def _parse_cached(self, connection: web.RequestHandler, data: bytes, suffix: bytes) -> ParsedRequest | None:
        """Parse the request in `data` through the cache. Return None if it is not eligible for the fast path.

        The cache key is the client's host and `suffix`, the header bytes that follow the digest or path.
        """
        host = connection.peername[0] if isinstance(connection.peername, tuple) else ""
        request = self._memory.get_parsed((host, suffix))
        if request is None and suffix[:1] in (b" ", b"?") and (request := self._parse(connection, data)) is not None:
            self._memory.cache_parsed((host, suffix), request)
        return request

    def _parse(self, connection: web.RequestHandler, data: bytes) -> ParsedRequest | None:
        """Validate the request in `data` and build its response template. Return None if it is not eligible."""
        head, end, body = data.partition(_HEADERS_END)
        if not end or head.count(b"\n") != head.count(b"\r\n"):
            return None
        if (request := _parse_headers(connection, head + end)) is None or request.version != (1, 1):
            return None
        is_batch = request.method == hdrs.METH_POST
        if not {name.lower() for name in request.headers} <= _SUPPORTED_HEADERS:
            return None
        if len(body) != (request.content_length or 0) or bool(body) != is_batch:
            return None
        versions = self._node.versions
        try:
            self._guard.check(request)
            if is_batch:
                check_json(request)
            query = parse_query(request, PARAMETERS if is_batch else GET_PARAMETERS)
            media_type = negotiate_media_type(request, BatchMediaType if is_batch else MediaType)
            if query.encoder is None and versions.registry.own is None:  # Resolving the encoder requires other nodes.
                return None
            encoder = versions.resolver.resolve(query.encoder, query.version)
        except (Problem, EdgeCacheError):
            return None
        encoder_name, closes = versions.registry.display_name(encoder), not request.keep_alive
        if is_batch:
            headers: dict[str, str] = {hdrs.CONTENT_TYPE: media_type}
            placeholders = {"Server-Timing": "lookup;dur=%(lookup).3f"}
        else:
            headers = source_headers(Source.MEMORY, self._node.name, encoder, bytes(DIGEST_BYTES), media_type)
            placeholders = {
                "EdgeCache-Digest": "sha256:%(digest)b",
                "ETag": '"%(tag)b"',
                "EdgeCache-Codec": "%(codec)b",
                "EdgeCache-Fidelity": "%(fidelity).8f",
                "Server-Timing": 'lookup;desc="memory";dur=%(lookup).3f, decode;dur=%(decode).3f',
            }
        headers |= {"EdgeCache-Encoder": encoder_name}
        headers = {name: value.replace("%", "%%") for name, value in headers.items()} | placeholders
        headers |= {hdrs.CONTENT_LENGTH: "%(size)d", hdrs.DATE: "%(date)b", hdrs.SERVER: COMMON_HEADERS[hdrs.SERVER]}
        headers |= ({hdrs.CONNECTION: "close"} if closes else {}) | dict(COMMON_HEADERS)
        self._cors.add_headers(request, headers)  # An allowed origin never contains a %.
        lines = ["HTTP/1.1 200 OK", *(f"{name}: {value}" for name, value in headers.items())]
        return ParsedRequest(
            query,
            encoder.digest,
            encoder_name,
            media_type,
            is_decoded=media_type not in (MediaType.PAYLOAD, BatchMediaType.PAYLOADS),
            reads_version_2=accepts_version_2(request),
            stream=query.stream if query.stream is not None else request.remote or "",
            body_bytes=len(body),
            closes=closes,
            header_template="\r\n".join(lines).encode() + _HEADERS_END,
        )

    def _format_date(self) -> bytes:
        """Return the value of the Date header, which is formatted at most once per second."""
        now = int(time.time())
        if self._date[0] != now:
            self._date = now, formatdate(now, usegmt=True).encode()
        return self._date[1]


FAST_PATH = web.AppKey("hits", HttpFastPath)


def _parse_headers(connection: web.RequestHandler, head: bytes) -> web.Request | None:
    """Parse a request line and headers with aiohttp. Return None if they are malformed or switch protocols."""
    loop = asyncio.get_running_loop()
    parser = HttpRequestParser(connection, loop, len(head))
    try:
        messages, is_upgraded, _ = parser.feed_data(head)
    except HttpProcessingError:
        return None
    if len(messages) != 1 or is_upgraded:
        return None
    unused: Any = None  # No response is written through this request, so it needs no writer or task.
    return web.Request(*messages[0], connection, unused, unused, loop)
