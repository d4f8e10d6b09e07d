"""Endpoints that read features or encode images. `writes.py` has the endpoints that modify the cache.

Each handler parses the query (`query.py`), reads the body (`bodies.py`), performs the lookup and builds the response
(`responses.py`). The middleware in `problems.py` turns exceptions into error responses.
"""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, TypeVar

from aiohttp import hdrs, web

from ...common.tasks import aside
from ...protocol import api, links
from ...protocol.errors import InvalidValue
from ...protocol.http import BODY_BYTES_MAX, PICTURE_BYTES_MAX, BatchForm, Form
from ...protocol.keys import EncoderIdentity, FeatureKey, digest_of, format_digest, parse_digest
from ...protocol.texts import is_text
from ..lookup.batch import SomeUnanswered
from ..lookup.found import FoundFeatures, Reach
from ..lookup.unanswered import Unanswered
from .answers import (
    answer_parts,
    answer_size,
    batch_parts,
    etag,
    found_headers,
    held_headers,
    is_unchanged,
    negotiated,
    origins,
    readable,
)
from .bodies import BODIES_BYTES_MAX, Bodies, content_type, expected, read_json
from .encoder_selection import Meaning
from .image_checks import refuse_other_body, refuse_other_type
from .problems import Problem
from .query import GET_PARAMETERS, WRITE_PARAMETERS, Ask, deadline, digest_in, named_in, since_ms, stream_of

if TYPE_CHECKING:
    from ...protocol.features import Source
    from ...protocol.payload import Payload
    from ..access_log import AccessLog
    from .face import NodeFace

# Copying a small batch takes less time than writing its parts one by one.
JOINED_BYTES_MAX = 256 * 1024

_T = TypeVar("_T")


class FeaturesApi:
    """Handles read and encode requests, and provides the steps that other endpoints share."""

    def __init__(
        self,
        node: NodeFace,
        body_bytes_max: int = BODY_BYTES_MAX,
        bodies_bytes_max: int = BODIES_BYTES_MAX,
        access_log: AccessLog | None = None,
    ) -> None:
        self._node = node
        self._access_log = access_log
        self.meaning = Meaning(node)
        self.bodies = Bodies(body_bytes_max, bodies_bytes_max)

    def routes(self) -> list[web.RouteDef]:
        """Return the routes.

        The digest pattern matches any text, including slashes; `parse_path_digest` validates it.
        """
        return [
            web.get("/v1/features/{digest:(?s:.*)}", self.get, allow_head=False),
            web.head("/v1/features/{digest:(?s:.*)}", self.head),
            web.post("/v1/features", self.post, expect_handler=expected),
            web.post("/v1/features:batchGet", self.batch_get, expect_handler=expected),
        ]

    # -- reading ------------------------------------------------------------------------------------------------

    async def get(self, request: web.Request) -> web.StreamResponse:
        """Respond with the features of the image whose digest is in the path."""
        digest, query = digest_in(request), Ask.of(request, GET_PARAMETERS)
        media_type = negotiated(request, Form)
        started = time.perf_counter()
        async with deadline(query):
            found, headers = await self.find(request, digest, query)
        return await _answer(request, found, digest, media_type, started, headers)

    async def find(self, request: web.Request, digest: bytes, ask: Ask) -> tuple[FoundFeatures, dict[str, str]]:
        """Look up `digest` and return its features with extra response headers. Raises `Problem` (404) on a miss."""
        self._log_asked(ask, [digest])
        candidates = await self.meaning.of(ask)
        headers: dict[str, str] = {}

        async def look_up(encoder: EncoderIdentity, wait_s: float | None) -> FoundFeatures | None:
            return await self._node.lookup.get(
                FeatureKey(ask.kept_as(digest), encoder),
                reach=ask.reach,
                min_fidelity=ask.min_fidelity,
                stream=stream_of(request, ask),
                patience_s=wait_s,
            )

        encoder, found = await _of_first(candidates.encoders, look_up, ask.patience_s)
        if found is None and ask.reuse is not None:
            found, headers = await self._earlier(FeatureKey(ask.kept_as(digest), encoder), ask, ask.reuse)
        if found is None:
            self._log_missed(ask, [digest])
            raise candidates.trouble or self._nobody_holds(request, digest, encoder, ask)
        return found, self.named(encoder) | headers

    async def head(self, request: web.Request) -> web.StreamResponse:
        """Report whether any node holds the features, without fetching them.

        The ETag, size, codec and fidelity depend on the payload, so those headers are present only if this node holds
        it (RFC 9110, 9.3.2).
        """
        digest, query = digest_in(request), Ask.of(request)
        media_type = negotiated(request, Form)
        started = time.perf_counter()
        lookup = self._node.lookup
        async with deadline(query):
            candidates = await self.meaning.of(query)

            async def look_up(
                encoder: EncoderIdentity, wait_s: float | None
            ) -> FoundFeatures | tuple[Source, str] | None:
                key = FeatureKey(query.kept_as(digest), encoder)
                if query.min_fidelity >= 0:  # Checking the fidelity requires the payload.
                    return await lookup.get(key, reach=query.reach, min_fidelity=query.min_fidelity, patience_s=wait_s)
                return lookup.peek(key) or await lookup.has(key, reach=query.reach, patience_s=wait_s)

            encoder, found = await _of_first(candidates.encoders, look_up, query.patience_s)
        if found is None:
            raise candidates.trouble or self._nobody_holds(request, digest, encoder, query)
        if isinstance(found, FoundFeatures):
            headers = (
                found_headers(found, digest, media_type) | self.named(encoder) | _lookup_took(found.source, started)
            )
            if is_unchanged(request, etag(found.payload, media_type)):
                return web.Response(status=304, headers=headers)
            size = str(answer_size(found.payload, media_type))
            return web.Response(headers=headers | {hdrs.CONTENT_LENGTH: size})
        headers = (
            held_headers(*found, encoder, digest, media_type) | self.named(encoder) | _lookup_took(found[0], started)
        )
        return web.Response(headers=headers)

    async def post(self, request: web.Request) -> web.StreamResponse:
        """Respond with the features of the image in the body, encoding it on a miss."""
        refuse_other_type(content_type(request), request)
        query, media_type = Ask.of(request, WRITE_PARAMETERS), negotiated(request, Form)
        async with deadline(query), self.bodies.read(request, PICTURE_BYTES_MAX) as image:
            if not image:
                raise Problem(422, "the body is empty, expected an image")
            refuse_other_body(image, request)
            started = time.perf_counter()
            digest = await aside(len(image), digest_of, image)
            found = await self.made(request, image, digest, query)
            if query.durable:
                await self.make_durable(found.payload)
        return await _answer(request, found, digest, media_type, started, self.named(found.payload.key.encoder))

    async def made(self, request: web.Request, image: bytes, digest: bytes, ask: Ask) -> FoundFeatures:
        """Return the features of `image`, encoding it on a miss. `image` may also contain a text."""
        if self._access_log is not None:
            self._access_log.sent(ask.kept_as(digest))
        encoder = await self.meaning.encoder_for_image(ask)
        key = FeatureKey(ask.kept_as(digest), encoder) if is_text(image) else ask.key(digest, encoder)
        try:
            found = await self._node.lookup.get(
                key,
                image,
                reach=ask.reach,
                min_fidelity=ask.min_fidelity,
                stream=stream_of(request, ask),
                may_stand_in=not ask.durable,
            )
        except InvalidValue as error:  # The client's input has been validated, so this is a server error.
            raise RuntimeError(f"the encoder produced invalid features: {error}") from error
        if found is None:
            raise self._nobody_holds(request, digest, key.encoder, ask)
        return found

    async def batch_get(self, request: web.Request) -> web.StreamResponse:
        """Respond with one safetensors file that contains the features of all requested images that were found."""
        query, media_type = Ask.of(request), negotiated(request, BatchForm)
        async with deadline(query):
            requested = dict.fromkeys((await read_json(request, api.Digests)).digests)
            digests = {name: parse_digest(name) for name in requested}
            started = time.perf_counter()
            self._log_asked(query, digests.values())
            candidates = await self.meaning.of(query)
            found, inconclusive = await self._many(candidates.encoders, digests, query, stream_of(request, query))
        self._log_missed(query, [digest for name, digest in digests.items() if name not in found])
        if not found and candidates.trouble is not None:
            raise candidates.trouble
        payloads = {name: entry.payload for name, entry in found.items()}
        encoder_names = {name: self._shown(payload.key.encoder) for name, payload in payloads.items()}
        encoders = list(dict.fromkeys(encoder_names.values())) or [self._shown(candidates.encoders[0])]
        # A response can mix features of the node's own encoder with unnamed features.
        metadata = {"encoders": json.dumps(encoder_names)} if len(encoders) > 1 else {}
        if inconclusive:
            metadata["unanswered"] = json.dumps(inconclusive)
        if media_type == BatchForm.PAYLOADS:
            payloads = {name: readable(request, payload) for name, payload in payloads.items()}
            metadata |= origins({name: (entry.source, entry.node) for name, entry in found.items()})
        missing = [name for name in digests if name not in found and name not in inconclusive]
        size, parts = batch_parts(
            payloads, {"encoder": encoders[0], "missing": json.dumps(missing), **metadata}, media_type
        )
        headers = {hdrs.CONTENT_TYPE: media_type, "EdgeCache-Encoder": ", ".join(encoders)}
        headers["Server-Timing"] = f"lookup;dur={since_ms(started):.3f}"
        if size <= JOINED_BYTES_MAX:
            return web.Response(body=b"".join(parts), headers=headers)
        response = web.StreamResponse(headers=headers)
        response.content_length = size
        await response.prepare(request)
        for part in parts:
            await response.write(part)
        return response

    # -- shared steps -------------------------------------------------------------------------------------------

    def _log_asked(self, ask: Ask, digests: Iterable[bytes]) -> None:
        if self._access_log is not None:
            self._access_log.asked(map(ask.kept_as, digests))

    def _log_missed(self, ask: Ask, digests: Iterable[bytes]) -> None:
        if self._access_log is not None:
            self._access_log.missed(map(ask.kept_as, digests))

    async def _earlier(self, key: FeatureKey, ask: Ask, promise: float) -> tuple[FoundFeatures | None, dict[str, str]]:
        """Follow the reuse link of `key` if it guarantees `min_cosine`.

        Returns the linked image's features, or None, and a header that identifies that image.
        """
        look_up = partial(self._node.lookup.get, reach=ask.reach, patience_s=ask.patience_s)
        if (link := await look_up(FeatureKey(key.digest, links.linker(key.encoder)))) is None:
            return None, {}
        if (earlier := links.earlier_of(link.payload, promise)) is None:
            return None, {}
        found = await look_up(FeatureKey(earlier, key.encoder), min_fidelity=ask.min_fidelity)
        if found is not None and not links.is_intact(link.payload, found.payload):
            return None, {}
        return found, {"EdgeCache-Reused-From": format_digest(earlier)}

    async def _many(
        self, encoders: Sequence[EncoderIdentity], digests: Mapping[str, bytes], ask: Ask, stream: str
    ) -> tuple[dict[str, FoundFeatures], list[str]]:
        """Look up `digests`, and return the features by name and the names whose lookup was inconclusive.

        Tries all `encoders` before waiting for unresponsive nodes. Raises `InconclusiveMiss` if nothing was found and
        some lookups were inconclusive.
        """
        found: dict[str, FoundFeatures] = {}
        pending, last_error = list(digests), None
        for wait_s in (ask.patience_s,) if len(encoders) == 1 else (0.0, ask.patience_s):
            inconclusive: set[str] = set()
            for encoder in encoders:
                keys = {name: FeatureKey(ask.kept_as(digests[name]), encoder) for name in pending if name not in found}
                try:
                    results = await self._node.lookup.get_many(
                        list(keys.values()),
                        reach=ask.reach,
                        min_fidelity=ask.min_fidelity,
                        stream=stream,
                        patience_s=wait_s,
                    )
                except SomeUnanswered as error:
                    results, last_error = error.found, error
                    inconclusive.update(name for name, key in keys.items() if key in error.unanswered)
                found |= {name: results[key] for name, key in keys.items() if key in results}
            pending = [name for name in pending if name in inconclusive and name not in found]
            if not pending:
                break
        if pending and not found and last_error is not None:
            raise last_error
        return found, pending

    async def make_durable(self, payload: Payload) -> None:
        """Wait until `payload` is durable on this node's disk. Raises `Problem` (507) on failure."""
        if not await self._node.lookup.make_durable(payload):
            raise Problem(507, f"durable: these {payload.nbytes} bytes are stored, but not on this node's disk")

    def _nobody_holds(self, request: web.Request, digest: bytes, encoder: EncoderIdentity, ask: Ask) -> Problem:
        """Build the 404 error for a cache miss."""
        who = f"{self._node.name} does not hold" if ask.reach is Reach.LOCAL else "no node holds"
        limit = f" with a fidelity of at least {ask.min_fidelity:g}" if ask.min_fidelity > 0 else ""
        return Problem(404, f"{who} features of {named_in(request, digest)} by {self._shown(encoder)}{limit}")

    def _shown(self, encoder: EncoderIdentity) -> str:
        """Return an unambiguous NAME@VERSION for `encoder`."""
        return self._node.versions.registry.shown(encoder)

    def named(self, encoder: EncoderIdentity) -> dict[str, str]:
        """Return the EdgeCache-Encoder header, with enough of the fingerprint to be unambiguous."""
        return {"EdgeCache-Encoder": self._shown(encoder)}


async def _of_first(
    encoders: Sequence[EncoderIdentity],
    look: Callable[[EncoderIdentity, float | None], Awaitable[_T | None]],
    patience_s: float | None,
) -> tuple[EncoderIdentity, _T | None]:
    """Return the first encoder for which `look_up` has a result, and that result. A miss is `(encoders[0], None)`.

    Tries all `encoders` before waiting up to `wait_s` for unresponsive nodes. Raises `InconclusiveMiss` if they still
    do not respond.
    """
    is_inconclusive = False
    if len(encoders) > 1:
        for encoder in encoders:
            try:
                if (found := await look(encoder, 0.0)) is not None:
                    return encoder, found
            except Unanswered:
                is_inconclusive = True
    if len(encoders) == 1 or is_inconclusive:
        for encoder in encoders:
            if (found := await look(encoder, patience_s)) is not None:
                return encoder, found
    return encoders[0], None


async def _answer(
    request: web.Request, found: FoundFeatures, digest: bytes, form: str, started: float, named: dict[str, str]
) -> web.StreamResponse:
    """Stream the features to the client, or respond with 304 to a GET whose ETag matches."""
    if form == Form.PAYLOAD:
        found = replace(found, payload=readable(request, found.payload))
    headers = found_headers(found, digest, form) | named
    if request.method == hdrs.METH_GET and is_unchanged(request, etag(found.payload, form)):
        return web.Response(status=304, headers=headers | _lookup_took(found.source, started))
    headers |= _lookup_took(found.source, started)
    decoding = time.perf_counter()
    size, parts = answer_size(found.payload, form), answer_parts(found.payload, form)
    # The first two chunks are usually the whole body. Server-Timing cannot include the time to decode the rest.
    first = await aside(found.payload.nbytes, lambda: list(islice(parts, 2)))
    headers["Server-Timing"] += f", decode;dur={since_ms(decoding):.3f}"
    response = web.StreamResponse(headers=headers)
    response.content_length = size
    await response.prepare(request)
    for part in chain(first, parts):
        await response.write(part)
    return response


def _lookup_took(source: Source, started: float) -> dict[str, str]:
    """Return the Server-Timing header for a lookup that began at `started`."""
    return {"Server-Timing": f'lookup;desc="{source}";dur={since_ms(started):.3f}'}
