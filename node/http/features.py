"""The calls that get features over HTTP, or have an image encoded; `changes.py` has those that change something.

Each handler takes the same steps: the query (`query.py`), the body (`bodies.py`), the lookup, the answer
(`answers.py`). Errors are raised, and `problems.py` answers them.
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
    """Handlers that read or make features, and what other handlers share with them."""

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
        """The path of each handler. DIGEST matches any text, even with slashes: `digest_in` checks it."""
        return [
            web.get("/v1/features/{digest:(?s:.*)}", self.get, allow_head=False),
            web.head("/v1/features/{digest:(?s:.*)}", self.head),
            web.post("/v1/features", self.post, expect_handler=expected),
            web.post("/v1/features:batchGet", self.batch_get, expect_handler=expected),
        ]

    # -- reading ------------------------------------------------------------------------------------------------

    async def get(self, request: web.Request) -> web.StreamResponse:
        """GET /v1/features/DIGEST: the features of an image by its digest."""
        digest, ask = digest_in(request), Ask.of(request, GET_PARAMETERS)
        form = negotiated(request, Form)
        started = time.perf_counter()
        async with deadline(ask):
            found, named = await self.find(request, digest, ask)
        return await _answer(request, found, digest, form, started, named)

    async def find(self, request: web.Request, digest: bytes, ask: Ask) -> tuple[FoundFeatures, dict[str, str]]:
        """The features of `digest` that `ask` means, and headers that name their encoder; Problem 404 for none."""
        self._log_asked(ask, [digest])
        meant = await self.meaning.of(ask)
        named: dict[str, str] = {}

        async def look(encoder: EncoderIdentity, patience_s: float | None) -> FoundFeatures | None:
            return await self._node.lookup.get(
                FeatureKey(ask.kept_as(digest), encoder),
                reach=ask.reach,
                min_fidelity=ask.min_fidelity,
                stream=stream_of(request, ask),
                patience_s=patience_s,
            )

        encoder, found = await _of_first(meant.encoders, look, ask.patience_s)
        if found is None and ask.reuse is not None:
            found, named = await self._earlier(FeatureKey(ask.kept_as(digest), encoder), ask, ask.reuse)
        if found is None:
            self._log_missed(ask, [digest])
            raise meant.trouble or self._nobody_holds(request, digest, encoder, ask)
        return found, self.named(encoder) | named

    async def head(self, request: web.Request) -> web.StreamResponse:
        """HEAD /v1/features/DIGEST: whether any node holds the features, without fetching them.

        ETag, size, codec and fidelity need the features themselves, so the answer has them only if this node holds the
        features (RFC 9110, 9.3.2).
        """
        digest, ask = digest_in(request), Ask.of(request)
        form = negotiated(request, Form)
        started = time.perf_counter()
        lookup = self._node.lookup
        async with deadline(ask):
            meant = await self.meaning.of(ask)

            async def look(
                encoder: EncoderIdentity, patience_s: float | None
            ) -> FoundFeatures | tuple[Source, str] | None:
                key = FeatureKey(ask.kept_as(digest), encoder)
                if ask.min_fidelity >= 0:  # only the features themselves contain their fidelity
                    return await lookup.get(key, reach=ask.reach, min_fidelity=ask.min_fidelity, patience_s=patience_s)
                return lookup.peek(key) or await lookup.has(key, reach=ask.reach, patience_s=patience_s)

            encoder, found = await _of_first(meant.encoders, look, ask.patience_s)
        if found is None:
            raise meant.trouble or self._nobody_holds(request, digest, encoder, ask)
        if isinstance(found, FoundFeatures):
            headers = found_headers(found, digest, form) | self.named(encoder) | _lookup_took(found.source, started)
            if is_unchanged(request, etag(found.payload, form)):
                return web.Response(status=304, headers=headers)
            size = str(answer_size(found.payload, form))
            return web.Response(headers=headers | {hdrs.CONTENT_LENGTH: size})
        headers = held_headers(*found, encoder, digest, form) | self.named(encoder) | _lookup_took(found[0], started)
        return web.Response(headers=headers)

    async def post(self, request: web.Request) -> web.StreamResponse:
        """POST /v1/features: the features of the image in the body, encoded when no node has them."""
        refuse_other_type(content_type(request), request)
        ask, form = Ask.of(request, WRITE_PARAMETERS), negotiated(request, Form)
        async with deadline(ask), self.bodies.read(request, PICTURE_BYTES_MAX) as image:
            if not image:
                raise Problem(422, "the body is empty, expected an image")
            refuse_other_body(image, request)
            started = time.perf_counter()
            digest = await aside(len(image), digest_of, image)
            found = await self.made(request, image, digest, ask)
            if ask.durable:
                await self.make_durable(found.payload)
        return await _answer(request, found, digest, form, started, self.named(found.payload.key.encoder))

    async def made(self, request: web.Request, image: bytes, digest: bytes, ask: Ask) -> FoundFeatures:
        """The features of `image`, a picture or a text with that `digest`, encoded when no node has them."""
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
        except InvalidValue as error:  # not the caller's fault: its values were checked above
            raise RuntimeError(f"the encoder made invalid features: {error}") from error
        if found is None:
            raise self._nobody_holds(request, digest, key.encoder, ask)
        return found

    async def batch_get(self, request: web.Request) -> web.StreamResponse:
        """POST /v1/features:batchGet: one safetensors file with the features of many images."""
        ask, form = Ask.of(request), negotiated(request, BatchForm)
        async with deadline(ask):
            asked = dict.fromkeys((await read_json(request, api.Digests)).digests)
            digests = {name: parse_digest(name) for name in asked}
            started = time.perf_counter()
            self._log_asked(ask, digests.values())
            meant = await self.meaning.of(ask)
            found, unanswered = await self._many(meant.encoders, digests, ask, stream_of(request, ask))
        self._log_missed(ask, [digest for name, digest in digests.items() if name not in found])
        if not found and meant.trouble is not None:
            raise meant.trouble
        payloads = {name: here.payload for name, here in found.items()}
        whose = {name: self._shown(payload.key.encoder) for name, payload in payloads.items()}
        encoders = list(dict.fromkeys(whose.values())) or [self._shown(meant.encoders[0])]
        # The answer may mix features of the node's own encoder with unnamed ones.
        more = {"encoders": json.dumps(whose)} if len(encoders) > 1 else {}
        if unanswered:
            more["unanswered"] = json.dumps(unanswered)
        if form == BatchForm.PAYLOADS:
            payloads = {name: readable(request, payload) for name, payload in payloads.items()}
            more |= origins({name: (here.source, here.node) for name, here in found.items()})
        missing = [name for name in digests if name not in found and name not in unanswered]
        size, parts = batch_parts(payloads, {"encoder": encoders[0], "missing": json.dumps(missing), **more}, form)
        headers = {hdrs.CONTENT_TYPE: form, "EdgeCache-Encoder": ", ".join(encoders)}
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
        """The earlier image's features to which a link of `key` leads, and the header that names that image."""
        look = partial(self._node.lookup.get, reach=ask.reach, patience_s=ask.patience_s)
        if (link := await look(FeatureKey(key.digest, links.linker(key.encoder)))) is None:
            return None, {}
        if (earlier := links.earlier_of(link.payload, promise)) is None:
            return None, {}
        found = await look(FeatureKey(earlier, key.encoder), min_fidelity=ask.min_fidelity)
        if found is not None and not links.is_intact(link.payload, found.payload):
            return None, {}
        return found, {"EdgeCache-Reused-From": format_digest(earlier)}

    async def _many(
        self, encoders: Sequence[EncoderIdentity], digests: Mapping[str, bytes], ask: Ask, stream: str
    ) -> tuple[dict[str, FoundFeatures], list[str]]:
        """The features by the names in `digests`; and the names for which some nodes have not answered yet.

        Like `_of_first`, it waits for silent nodes only after it has looked for features of all `encoders`. Unanswered
        when nothing was found.
        """
        found: dict[str, FoundFeatures] = {}
        wanted, why = list(digests), None
        for patience_s in (ask.patience_s,) if len(encoders) == 1 else (0.0, ask.patience_s):
            silent: set[str] = set()
            for encoder in encoders:
                keys = {name: FeatureKey(ask.kept_as(digests[name]), encoder) for name in wanted if name not in found}
                try:
                    answers = await self._node.lookup.get_many(
                        list(keys.values()),
                        reach=ask.reach,
                        min_fidelity=ask.min_fidelity,
                        stream=stream,
                        patience_s=patience_s,
                    )
                except SomeUnanswered as some:
                    answers, why = some.found, some
                    silent.update(name for name, key in keys.items() if key in some.unanswered)
                found |= {name: answers[key] for name, key in keys.items() if key in answers}
            wanted = [name for name in wanted if name in silent and name not in found]
            if not wanted:
                break
        if wanted and not found and why is not None:
            raise why
        return found, wanted

    async def make_durable(self, payload: Payload) -> None:
        """Wait until `payload` would survive a power cut here; Problem 507 if it would not."""
        if not await self._node.lookup.make_durable(payload):
            raise Problem(507, f"durable: these {payload.nbytes} bytes are stored, but not on this node's disk")

    def _nobody_holds(self, request: web.Request, digest: bytes, encoder: EncoderIdentity, ask: Ask) -> Problem:
        who = f"{self._node.name} does not hold" if ask.reach is Reach.LOCAL else "nobody holds"
        limit = f" with a fidelity of at least {ask.min_fidelity:g}" if ask.min_fidelity > 0 else ""
        return Problem(404, f"{who} features of {named_in(request, digest)} by {self._shown(encoder)}{limit}")

    def _shown(self, encoder: EncoderIdentity) -> str:
        return self._node.versions.registry.shown(encoder)

    def named(self, encoder: EncoderIdentity) -> dict[str, str]:
        """The header that names `encoder`, with enough of its identity to be unique."""
        return {"EdgeCache-Encoder": self._shown(encoder)}


async def _of_first(
    encoders: Sequence[EncoderIdentity],
    look: Callable[[EncoderIdentity, float | None], Awaitable[_T | None]],
    patience_s: float | None,
) -> tuple[EncoderIdentity, _T | None]:
    """The first of `encoders` for which `look` finds features, and those; otherwise the first encoder, and None.

    Waits for silent nodes only after it has looked for features of all `encoders`. Unanswered.
    """
    is_unanswered = False
    if len(encoders) > 1:
        for encoder in encoders:
            try:
                if (found := await look(encoder, 0.0)) is not None:
                    return encoder, found
            except Unanswered:
                is_unanswered = True
    if len(encoders) == 1 or is_unanswered:
        for encoder in encoders:
            if (found := await look(encoder, patience_s)) is not None:
                return encoder, found
    return encoders[0], None


async def _answer(
    request: web.Request, found: FoundFeatures, digest: bytes, form: str, started: float, named: dict[str, str]
) -> web.StreamResponse:
    """The features of `found`, or 304 for a GET if the caller has them already."""
    if form == Form.PAYLOAD:
        found = replace(found, payload=readable(request, found.payload))
    headers = found_headers(found, digest, form) | named
    if request.method == hdrs.METH_GET and is_unchanged(request, etag(found.payload, form)):
        return web.Response(status=304, headers=headers | _lookup_took(found.source, started))
    headers |= _lookup_took(found.source, started)
    decoding = time.perf_counter()
    size, parts = answer_size(found.payload, form), answer_parts(found.payload, form)
    # Usually that is the whole body. The headers cannot include the time to decode the rest.
    first = await aside(found.payload.nbytes, lambda: list(islice(parts, 2)))
    headers["Server-Timing"] += f", decode;dur={since_ms(decoding):.3f}"
    response = web.StreamResponse(headers=headers)
    response.content_length = size
    await response.prepare(request)
    for part in chain(first, parts):
        await response.write(part)
    return response


def _lookup_took(source: Source, started: float) -> dict[str, str]:
    return {"Server-Timing": f'lookup;desc="{source}";dur={since_ms(started):.3f}'}
