"""Answers a GET of features that memory has, and a batch of them, without aiohttp, for a small part of the work.

What the head of a request means, all but its digest, is found out once, by the code that every other request takes
too, and then known. A request that this code has any doubt about is left to aiohttp.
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
# With any other header, a request may mean more than is looked at here. Java's client offers to speak HTTP/2 in each.
_HEADERS = frozenset(
    name.lower()
    for name in (
        hdrs.HOST, hdrs.USER_AGENT, hdrs.ACCEPT, hdrs.ACCEPT_ENCODING, hdrs.ACCEPT_LANGUAGE, hdrs.CONNECTION,
        hdrs.CONTENT_TYPE, hdrs.CONTENT_LENGTH, hdrs.AUTHORIZATION, "EdgeCache-Namespace", "Sec-Fetch-Mode",
        hdrs.UPGRADE, "HTTP2-Settings",
    )
)  # fmt: skip
# A larger batch is sent part by part, as fast as the client reads: what waits to be sent may not be evicted.
BATCH_BYTES_MAX = 8 * 1024 * 1024
# Copying so many bytes takes less time than sending them as a buffer of their own.
JOINED_BYTES_MAX = 16 * 1024


class Known(NamedTuple):
    """What the head of a request means, all but its digest, and the head of its answer."""

    ask: Ask
    encoder: bytes
    """The digest of its identity."""
    shown: str
    """Its name and version."""
    form: str
    is_decoded: bool
    reads_version_2: bool
    stream: str
    body_bytes: int
    closes: bool
    """Whether the connection ends after the answer."""
    answer: bytes
    """With gaps for what depends on the features."""

    def takes(self, payload: Payload | None) -> bool:
        """Whether `payload` is there, is good enough, and has nothing beside it that a header would tell."""
        if payload is None or payload.fidelity < self.ask.min_fidelity:
            return False
        return payload.is_version_1 or (not payload.note_bytes and (self.is_decoded or self.reads_version_2))


class Hit(NamedTuple):
    """An answer to send."""

    parts: Sequence[Buffer]
    closes: bool


class Hits:
    """Answers from the memory of one node."""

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
        """The answer to `data`, which begins with one of STARTS, if that is one whole request and memory has all of it.

        None: let aiohttp have it.
        """
        if self._shedding.is_full:
            return None
        return self._one(connection, data) if data.startswith(_GET) else self._many(connection, data)

    def _one(self, connection: web.RequestHandler, data: bytes) -> Hit | None:
        started = time.perf_counter()
        digits_at = len(_GET) + (len(_ALGORITHM) if data.startswith(_ALGORITHM, len(_GET)) else 0)
        rest_at = digits_at + 2 * DIGEST_BYTES
        try:
            digest = bytes.fromhex(data[digits_at:rest_at].decode("ascii"))
        except ValueError:
            return None
        if len(digest) != DIGEST_BYTES:  # `fromhex` skips spaces
            return None
        if (known := self._meant(connection, data, data[rest_at:])) is None:
            return None
        key = known.ask.kept_as(digest) + known.encoder
        payload = self._memory.peek(key)
        if payload is None or not known.takes(payload) or (known.is_decoded and payload.nbytes > INLINE_BYTES_MAX):
            return None
        self._memory.record_hits((key,), known.stream)
        looked = time.perf_counter()
        parts = cast(list[Buffer], list(answer_parts(payload, known.form)))
        gaps = {
            b"digest": digest.hex().encode(),
            b"tag": etag(payload, known.form).encode(),
            b"codec": payload.codec.label.encode(),
            b"fidelity": payload.fidelity,
            b"decode": 1000 * (time.perf_counter() - looked),
        }
        self._metrics.took("GET", "/v1/features/{digest}", 200, time.perf_counter() - started)
        return self._hit(known, answer_size(payload, known.form), parts, looked - started, gaps)

    def _many(self, connection: web.RequestHandler, data: bytes) -> Hit | None:
        started = time.perf_counter()
        head, _, body = data.partition(_END)
        known = self._meant(connection, data, head[len(_BATCH) :])
        if known is None or len(body) != known.body_bytes:
            return None
        try:
            digests = {name: parse_digest(name) for name in parsed(body, api.Digests).digests}
        except (Problem, EdgeCacheError):
            return None
        keys = [known.ask.kept_as(digest) + known.encoder for digest in digests.values()]
        payloads = dict(zip(digests, self._memory.peek_many(keys), strict=True))
        if not all(map(known.takes, payloads.values())):
            return None
        texts = {"encoder": known.shown, "missing": "[]"}
        if not known.is_decoded:
            texts |= origins(dict.fromkeys(digests, (Source.MEMORY, self._node.name)))
        size, parts = batch_parts(cast(dict[str, "Payload"], payloads), texts, known.form)
        if size > BATCH_BYTES_MAX:
            return None
        self._memory.record_hits(list(dict.fromkeys(keys)))
        hit = self._hit(known, size, list(parts), time.perf_counter() - started, {})
        self._metrics.took("POST", "/v1/features:batchGet", 200, time.perf_counter() - started)
        return hit

    def _hit(self, known: Known, size: int, parts: list[Buffer], lookup_s: float, gaps: Mapping[bytes, object]) -> Hit:
        more = {b"size": size, b"lookup": 1000 * lookup_s, b"date": self._now()}
        is_small = size <= JOINED_BYTES_MAX * len(parts)
        parts = [known.answer % {**gaps, **more}, *parts]
        return Hit([b"".join(parts)] if is_small else parts, known.closes)

    def _meant(self, connection: web.RequestHandler, data: bytes, rest: bytes) -> Known | None:
        """What the head of `data` means, if it may be answered here; `rest` is what follows the digest in it."""
        host = connection.peername[0] if isinstance(connection.peername, tuple) else ""
        known = self._memory.get_parsed((host, rest))
        if known is None and rest[:1] in (b" ", b"?") and (known := self._learnt(connection, data)) is not None:
            self._memory.cache_parsed((host, rest), known)
        return known

    def _learnt(self, connection: web.RequestHandler, data: bytes) -> Known | None:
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
            ask = Ask.of(request, PARAMETERS if is_batch else GET_PARAMETERS)
            form = negotiated(request, BatchForm if is_batch else Form)
            if ask.encoder is None and versions.registry.own is None:  # other nodes must say which encoder is meant
                return None
            encoder = versions.resolver.resolve(ask.encoder, ask.version)
        except (Problem, EdgeCacheError):
            return None
        shown, closes = versions.registry.shown(encoder), not request.keep_alive
        if is_batch:
            headers: dict[str, str] = {hdrs.CONTENT_TYPE: form}
            gaps = {"Server-Timing": "lookup;dur=%(lookup).3f"}
        else:
            headers = held_headers(Source.MEMORY, self._node.name, encoder, bytes(DIGEST_BYTES), form)
            gaps = {
                "EdgeCache-Digest": "sha256:%(digest)b",
                "ETag": '"%(tag)b"',
                "EdgeCache-Codec": "%(codec)b",
                "EdgeCache-Fidelity": "%(fidelity).8f",
                "Server-Timing": 'lookup;desc="memory";dur=%(lookup).3f, decode;dur=%(decode).3f',
            }
        headers |= {"EdgeCache-Encoder": shown}
        headers = {name: value.replace("%", "%%") for name, value in headers.items()} | gaps
        headers |= {hdrs.CONTENT_LENGTH: "%(size)d", hdrs.DATE: "%(date)b", hdrs.SERVER: SIGNATURE[hdrs.SERVER]}
        headers |= ({hdrs.CONNECTION: "close"} if closes else {}) | dict(SIGNATURE)
        lines = ["HTTP/1.1 200 OK", *(f"{name}: {value}" for name, value in headers.items())]
        return Known(
            ask,
            encoder.digest,
            shown,
            form,
            is_decoded=form not in (Form.PAYLOAD, BatchForm.PAYLOADS),
            reads_version_2=reads_version_2(request),
            stream=ask.stream if ask.stream is not None else request.remote or "",
            body_bytes=len(body),
            closes=closes,
            answer="\r\n".join(lines).encode() + _END,
        )

    def _now(self) -> bytes:
        """The Date header."""
        now = int(time.time())
        if self._date[0] != now:
            self._date = now, formatdate(now, usegmt=True).encode()
        return self._date[1]


HITS = web.AppKey("hits", Hits)


def _parsed(connection: web.RequestHandler, head: bytes) -> web.Request | None:
    """The request that has this `head`."""
    parser = HttpRequestParser(connection, connection._loop, len(head))
    try:
        messages, is_upgraded, _ = parser.feed_data(head)
    except HttpProcessingError:
        return None
    if len(messages) != 1 or is_upgraded:
        return None
    nothing: Any = None  # no answer goes through it
    return web.Request(*messages[0], connection, nothing, nothing, connection._loop)
