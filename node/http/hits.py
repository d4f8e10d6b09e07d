"""Serves single and batch memory hits without aiohttp's request handling, for a fraction of the CPU time.

A request's headers are parsed and validated once, by the same code as on the slow path. The result is cached under the
raw header bytes, excluding the digest. Anything unusual falls back to aiohttp.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from email.utils import formatdate
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from aiohttp import hdrs, web
from aiohttp.http import HttpRequestParser
from aiohttp.http_exceptions import HttpProcessingError

from ...common.tasks import INLINE_BYTES_MAX
from ...protocol import api
from ...protocol.errors import EdgeCacheError
from ...protocol.features import Source
from ...protocol.http import BatchForm, Form
from ...protocol.keys import DIGEST_BYTES, parse_digest
from .answers import answer_parts, answer_size, batch_parts, etag, held_headers, negotiated, origins, reads_version_2
from .bodies import check_json, parsed
from .problems import SIGNATURE, Problem
from .query import GET_PARAMETERS, PARAMETERS, Ask

if TYPE_CHECKING:
    from ...protocol.payload import Payload
    from ..access_log import AccessLog
    from ..lookup.memory_reader import MemoryReader
    from .face import NodeFace
    from .guards import Guard
    from .load_shedding import Shedding
    from .metrics import Metrics

Buffer = bytes | memoryview

STARTS = _GET, _BATCH = b"GET /v1/features/", b"POST /v1/features:batchGet"
_ALGORITHM = b"sha256:"
_END = b"\r\n\r\n"
# Any other header could change the meaning of a request. Java's client offers an HTTP/2 upgrade in every request.
_HEADERS = frozenset(
    name.lower()
    for name in (
        hdrs.HOST, hdrs.USER_AGENT, hdrs.ACCEPT, hdrs.ACCEPT_ENCODING, hdrs.ACCEPT_LANGUAGE, hdrs.CONNECTION,
        hdrs.CONTENT_TYPE, hdrs.CONTENT_LENGTH, hdrs.AUTHORIZATION, "EdgeCache-Namespace", "Sec-Fetch-Mode",
        hdrs.UPGRADE, "HTTP2-Settings",
    )
)  # fmt: skip
# Larger batches are streamed with backpressure on the slow path, because buffered payloads cannot be evicted.
BATCH_BYTES_MAX = 8 * 1024 * 1024
# Up to this size, copying a chunk is faster than sending it as a separate buffer.
JOINED_BYTES_MAX = 16 * 1024


class Known(NamedTuple):
    """A validated request without its digest, and a template for the response headers."""

    ask: Ask
    encoder: bytes
    """The digest of the encoder's identity."""
    shown: str
    """The encoder's NAME@VERSION."""
    form: str
    is_decoded: bool
    reads_version_2: bool
    stream: str
    body_bytes: int
    closes: bool
    """Whether to close the connection after the response."""
    answer: bytes
    """The status line and headers, with %-placeholders for values that depend on the payload."""

    def takes(self, payload: Payload | None) -> bool:
        """Return whether `payload` exists, has enough fidelity, and needs no conversion or metadata header."""
        if payload is None or payload.fidelity < self.ask.min_fidelity:
            return False
        return payload.is_version_1 or (not payload.note_bytes and (self.is_decoded or self.reads_version_2))


class Hit(NamedTuple):
    """A serialized HTTP response, and whether to close the connection after it."""

    parts: Sequence[Buffer]
    closes: bool


class Hits:
    """Builds responses to raw HTTP requests directly from the memory tier."""

    def __init__(
        self, node: NodeFace, guard: Guard, shedding: Shedding, metrics: Metrics, access_log: AccessLog | None
    ) -> None:
        self._node = node
        self._guard = guard
        self._shedding = shedding
        self._metrics = metrics
        self._memory: MemoryReader[Known] = node.lookup.memory_reader(access_log)
        self._date = 0, b""

    def answer(self, connection: web.RequestHandler, data: bytes) -> Hit | None:
        """Return the response to `data`, which must start with one of `REQUEST_PREFIXES`.

        Returns None, leaving the request to aiohttp, unless `data` is exactly one request whose keys are all in memory.
        """
        if self._shedding.is_full:
            return None
        return self._one(connection, data) if data.startswith(_GET) else self._many(connection, data)

    def _one(self, connection: web.RequestHandler, data: bytes) -> Hit | None:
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
        if (request := self._meant(connection, data, data[rest_at:])) is None:
            return None
        key = request.ask.kept_as(digest) + request.encoder
        payload = self._memory.peek(key)
        if payload is None or not request.takes(payload) or (request.is_decoded and payload.nbytes > INLINE_BYTES_MAX):
            return None
        self._memory.record_hits((key,), request.stream)
        found_at = time.perf_counter()
        parts = cast(list[Buffer], list(answer_parts(payload, request.form)))
        fields = {
            b"digest": digest.hex().encode(),
            b"tag": etag(payload, request.form).encode(),
            b"codec": payload.codec.label.encode(),
            b"fidelity": payload.fidelity,
            b"decode": 1000 * (time.perf_counter() - found_at),
        }
        self._metrics.took("GET", "/v1/features/{digest}", 200, time.perf_counter() - started)
        return self._hit(request, answer_size(payload, request.form), parts, found_at - started, fields)

    def _many(self, connection: web.RequestHandler, data: bytes) -> Hit | None:
        """Return the response to a batchGet request, or None to fall back to aiohttp."""
        started = time.perf_counter()
        head, _, body = data.partition(_END)
        request = self._meant(connection, data, head[len(_BATCH) :])
        if request is None or len(body) != request.body_bytes:
            return None
        try:
            digests = {name: parse_digest(name) for name in parsed(body, api.Digests).digests}
        except (Problem, EdgeCacheError):
            return None
        keys = [request.ask.kept_as(digest) + request.encoder for digest in digests.values()]
        payloads = dict(zip(digests, self._memory.peek_many(keys), strict=True))
        if not all(map(request.takes, payloads.values())):
            return None
        metadata = {"encoder": request.shown, "missing": "[]"}
        if not request.is_decoded:
            metadata |= origins(dict.fromkeys(digests, (Source.MEMORY, self._node.name)))
        size, parts = batch_parts(cast(dict[str, "Payload"], payloads), metadata, request.form)
        if size > BATCH_BYTES_MAX:
            return None
        self._memory.record_hits(list(dict.fromkeys(keys)))
        response = self._hit(request, size, list(parts), time.perf_counter() - started, {})
        self._metrics.took("POST", "/v1/features:batchGet", 200, time.perf_counter() - started)
        return response

    def _hit(self, known: Known, size: int, parts: list[Buffer], lookup_s: float, gaps: Mapping[bytes, object]) -> Hit:
        """Fill the header template with `fields` and prepend it to the body `parts`, which total `size` bytes."""
        common = {b"size": size, b"lookup": 1000 * lookup_s, b"date": self._now()}
        is_small = size <= JOINED_BYTES_MAX * len(parts)
        parts = [known.answer % {**gaps, **common}, *parts]
        return Hit([b"".join(parts)] if is_small else parts, known.closes)

    def _meant(self, connection: web.RequestHandler, data: bytes, rest: bytes) -> Known | None:
        """Parse the request in `data` through the cache. Return None if it is not eligible for the fast path.

        The cache key is the client's host and `suffix`, the header bytes that follow the digest or path.
        """
        host = connection.peername[0] if isinstance(connection.peername, tuple) else ""
        request = self._memory.get_parsed((host, rest))
        if request is None and rest[:1] in (b" ", b"?") and (request := self._learnt(connection, data)) is not None:
            self._memory.cache_parsed((host, rest), request)
        return request

    def _learnt(self, connection: web.RequestHandler, data: bytes) -> Known | None:
        """Validate the request in `data` and build its response template. Return None if it is not eligible."""
        head, end, body = data.partition(_END)
        if not end or head.count(b"\n") != head.count(b"\r\n"):
            return None
        if (request := _parsed(connection, head + end)) is None or request.version != (1, 1):
            return None
        is_batch = request.method == hdrs.METH_POST
        if not {name.lower() for name in request.headers} <= _HEADERS:
            return None
        if len(body) != (request.content_length or 0) or bool(body) != is_batch:
            return None
        versions = self._node.versions
        try:
            self._guard.check(request)
            if is_batch:
                check_json(request)
            query = Ask.of(request, PARAMETERS if is_batch else GET_PARAMETERS)
            media_type = negotiated(request, BatchForm if is_batch else Form)
            if query.encoder is None and versions.registry.own is None:  # Resolving the encoder requires other nodes.
                return None
            encoder = versions.resolver.resolve(query.encoder, query.version)
        except (Problem, EdgeCacheError):
            return None
        encoder_name, closes = versions.registry.shown(encoder), not request.keep_alive
        if is_batch:
            headers: dict[str, str] = {hdrs.CONTENT_TYPE: media_type}
            placeholders = {"Server-Timing": "lookup;dur=%(lookup).3f"}
        else:
            headers = held_headers(Source.MEMORY, self._node.name, encoder, bytes(DIGEST_BYTES), media_type)
            placeholders = {
                "EdgeCache-Digest": "sha256:%(digest)b",
                "ETag": '"%(tag)b"',
                "EdgeCache-Codec": "%(codec)b",
                "EdgeCache-Fidelity": "%(fidelity).8f",
                "Server-Timing": 'lookup;desc="memory";dur=%(lookup).3f, decode;dur=%(decode).3f',
            }
        headers |= {"EdgeCache-Encoder": encoder_name}
        headers = {name: value.replace("%", "%%") for name, value in headers.items()} | placeholders
        headers |= {hdrs.CONTENT_LENGTH: "%(size)d", hdrs.DATE: "%(date)b", hdrs.SERVER: SIGNATURE[hdrs.SERVER]}
        headers |= ({hdrs.CONNECTION: "close"} if closes else {}) | dict(SIGNATURE)
        lines = ["HTTP/1.1 200 OK", *(f"{name}: {value}" for name, value in headers.items())]
        return Known(
            query,
            encoder.digest,
            encoder_name,
            media_type,
            is_decoded=media_type not in (Form.PAYLOAD, BatchForm.PAYLOADS),
            reads_version_2=reads_version_2(request),
            stream=query.stream if query.stream is not None else request.remote or "",
            body_bytes=len(body),
            closes=closes,
            answer="\r\n".join(lines).encode() + _END,
        )

    def _now(self) -> bytes:
        """Return the value of the Date header, which is formatted at most once per second."""
        now = int(time.time())
        if self._date[0] != now:
            self._date = now, formatdate(now, usegmt=True).encode()
        return self._date[1]


HITS = web.AppKey("hits", Hits)


def _parsed(connection: web.RequestHandler, head: bytes) -> web.Request | None:
    """Parse a request line and headers with aiohttp. Return None if they are malformed or switch protocols."""
    parser = HttpRequestParser(connection, connection._loop, len(head))
    try:
        messages, is_upgraded, _ = parser.feed_data(head)
    except HttpProcessingError:
        return None
    if len(messages) != 1 or is_upgraded:
        return None
    unused: Any = None  # No response is written through this request, so it needs no writer or task.
    return web.Request(*messages[0], connection, unused, unused, connection._loop)
