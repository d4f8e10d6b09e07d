"""The calls that change features over HTTP: put, forget and invalidate them."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from aiohttp import hdrs, web

from ...common.command_line import nearest
from ...protocol import api, links
from ...protocol.errors import InvalidValue
from ...protocol.http import FILL_HEADER
from ...protocol.keys import FeatureKey, check_names, format_digest, parse_digest
from ...protocol.names import is_name
from ..lookup.unanswered import Unanswered
from ..validity.errors import SeveralEncoders, UnknownEncoder
from .answers import json_response, key_headers
from .bodies import content_type, expected, read_json
from .encoder_selection import Meant
from .problems import Problem
from .query import PUT_PARAMETERS, WRITE_PARAMETERS, Ask, deadline, digest_in, named_in, since_ms, stream_of
from .uploads import uploaded

if TYPE_CHECKING:
    from ..validity.version_table import Invalidated
    from .face import NodeFace
    from .features import FeaturesApi


class ChangesApi:
    """Handlers of PUT and DELETE /v1/features, and of /v1/invalidations."""

    def __init__(self, node: NodeFace, features: FeaturesApi) -> None:
        self._node = node
        self._features = features

    def routes(self) -> list[web.RouteDef]:
        """The path of each handler."""
        return [
            web.put("/v1/features/{digest:(?s:.*)}", self.put, expect_handler=expected),
            web.delete("/v1/features/{digest:(?s:.*)}", self.delete),
            web.post("/v1/invalidations", self.invalidate, expect_handler=expected),
        ]

    async def put(self, request: web.Request) -> web.StreamResponse:
        """PUT /v1/features/DIGEST: store features made elsewhere, or a link to those of an earlier image."""
        digest, ask = digest_in(request), Ask.of(request, PUT_PARAMETERS)
        is_named = is_name(request.match_info["digest"])
        is_fill = request.headers.get(FILL_HEADER) == "true" and not is_named
        if ask.reused_from is not None or ask.reuse is not None:
            return await self._put_link(digest, ask, is_fill)
        ask = replace(ask, is_named=is_named)
        async with deadline(ask), self._features.bodies.read(request) as body:
            started = time.perf_counter()
            await self._features.meaning.own_or_none()  # otherwise its name and version would count as a user's encoder
            versions = self._node.versions
            if ask.encoder is not None and ask.version is None and not versions.registry.has_name(ask.encoder):
                await self._node.caught_up()  # members and the cloud may know of versions
                await self._node.ask_cloud_for(ask.encoder, None)
            try:
                payload = await uploaded(content_type(request), body, digest, ask, versions)
            except SeveralEncoders:
                await self._node.ask_who_runs()
                payload = await uploaded(content_type(request), body, digest, ask, versions)
            del body  # otherwise large features would be in memory twice
            warning = await self._node.introduce(payload.key.encoder, payload.dim)
            stored = await self._node.lookup.put(payload, stream=stream_of(request, ask), is_fill=is_fill)
            payload = stored.payload
            versions.registry.saw(payload)  # in case the encoder was forgotten a moment ago
            if stored.copies == 0:
                raise Problem(507, f"no node has room for these {payload.nbytes} bytes")
            if ask.durable:
                await self._features.make_durable(stored.payload)
        encoder, version = payload.key.encoder.name, versions.registry.version_of(payload.key.encoder)
        headers = {
            **key_headers(digest, payload.key.encoder),
            **self._features.named(payload.key.encoder),
            hdrs.LOCATION: _location(digest, encoder, version),
            "EdgeCache-Copies": str(stored.copies),
            "EdgeCache-Codec": payload.codec.label,
            "EdgeCache-Fidelity": f"{payload.fidelity:.8f}",
            "Server-Timing": f"put;dur={since_ms(started):.3f}",
        }
        result = api.Stored(
            digest=format_digest(digest),
            encoder=encoder,
            version=version,
            tokens=payload.tokens,
            dim=payload.dim,
            codec=payload.codec.label,
            fidelity=payload.fidelity,
            copies=stored.copies,
            warning=warning or "",
        )
        return json_response(result, status=201, headers=headers)

    async def _put_link(self, digest: bytes, ask: Ask, is_fill: bool) -> web.StreamResponse:
        if ask.reused_from is None or ask.reuse is None:
            raise InvalidValue("a link: expected reused_from=DIGEST and reuse=COSINE, both")
        if ask.namespace is not None:
            raise InvalidValue("a link within a namespace is not allowed: it would reveal which images are alike")
        async with deadline(ask):
            encoder = await self._features.meaning.encoder(ask)
            target_stamp = await self._node.lookup.current_stamp(FeatureKey(ask.reused_from, encoder))
            payload = links.link(FeatureKey(digest, encoder), ask.reused_from, ask.reuse, target_stamp)
            await self._node.introduce(payload.key.encoder, payload.dim)
            stored = await self._node.lookup.put(payload, is_fill=is_fill)
            if ask.durable:
                await self._features.make_durable(stored.payload)
        result = api.Stored(
            digest=format_digest(digest), reused_from=format_digest(ask.reused_from), copies=stored.copies
        )
        return json_response(result, status=201, headers=key_headers(digest, encoder))

    async def delete(self, request: web.Request) -> web.StreamResponse:
        """DELETE /v1/features/DIGEST: forget them on every node; without an encoder, those of every encoder."""
        digest, ask = digest_in(request), Ask.of(request, WRITE_PARAMETERS)
        async with deadline(ask):
            names, meant = [ask.kept_as(digest)], Meant([])
            if ask.encoder is not None or ask.version is not None:
                meant = await self._features.meaning.of(ask)
                names = [names[0] + each.digest for encoder in meant.encoders for each in links.with_derived(encoder)]
            dropped = await self._node.lookup.forget(names, self._asker(request))
            is_saved = not ask.durable or await self._node.lookup.flush()
            if dropped == 0:  # None means that an absent member may have some, and will drop them when it returns.
                raise meant.trouble or Problem(404, f"nobody held features of {named_in(request, digest)}")
            if not is_saved:
                raise Problem(507, "durable: forgotten, but this node's disk could not record it")
        return web.Response(status=204)

    async def invalidate(self, request: web.Request) -> web.StreamResponse:
        """POST /v1/invalidations: a version becomes the current one, or images are forgotten."""
        ask = Ask.of(request)
        async with deadline(ask):
            what = await read_json(request, api.Invalidation)
            if what.clear:
                return await self._clear(request, ask, what)
            if what.digests is not None and what.encoder is None and what.version is None:
                names = [ask.kept_as(parse_digest(digest)) for digest in what.digests]
                forgotten = await self._node.lookup.forget(names, self._asker(request)) or 0
                return json_response(api.InvalidationResult(digests=len(what.digests), forgotten=forgotten))
            if what.encoder is None or what.digests is not None:
                raise InvalidValue('body: expected {"encoder": NAME, "version": V} or {"digests": [...]}')
            version = None if what.version is None else str(what.version)
            if version is None:
                version = (await self._features.meaning.encoder(Ask(encoder=what.encoder))).version
            await self._features.meaning.own_or_none()
            heard_of = {known.name for known in self._node.versions.registry.known()}
            if what.known and what.encoder not in heard_of:
                await self._refuse_misspelt(what.encoder)
            done = await self._node.invalidate(what.encoder, version, at_once=what.now, by=self._asker(request))
        result = api.InvalidationResult(encoder=what.encoder, version=version, forgotten=done.forgotten)
        if not done.is_current:
            result.current, result.detail = False, _in_words(what.encoder, done)
        elif what.encoder not in heard_of and (near := nearest(what.encoder, sorted(heard_of))):
            unheard = f"version {version} of {what.encoder} is current, but this node knows no encoder of that name"
            result.detail = unheard + near
        return json_response(result)

    async def _clear(self, request: web.Request, ask: Ask, what: api.Invalidation) -> web.StreamResponse:
        if what.encoder is None or what.version is not None or what.digests is not None:
            raise InvalidValue('body: expected {"encoder": NAME, "clear": true}; a clear covers all versions')
        if ask.namespace is not None:
            raise InvalidValue("clear cannot be limited to a namespace; omit the namespace to clear all of them")
        check_names(what.encoder, None)
        await self._features.meaning.own_or_none()
        if what.known and not self._node.versions.registry.has_name(what.encoder):
            await self._refuse_misspelt(what.encoder)
        dropped = await self._node.clear(what.encoder, by=self._asker(request))
        return json_response(api.InvalidationResult(encoder=what.encoder, forgotten=dropped))

    async def _refuse_misspelt(self, name: str) -> None:
        """UnknownEncoder if no node and no cloud knows `name`, but another one that the user may have meant."""
        try:
            await self._features.meaning.encoder(Ask(encoder=name))
        except UnknownEncoder:
            if meant := self._node.versions.resolver.like(name):
                near = " or ".join(meant)
                raise UnknownEncoder(
                    f"{name}: no node knows this encoder; did you mean {near}? If it is a new one, use --new (over "
                    'HTTP, leave "known" out)'
                ) from None
        except (Unanswered, SeveralEncoders):  # some may have features of it, or do
            pass

    def _asker(self, request: web.Request) -> str:
        """The name for the requesting program in the logs of all nodes."""
        return f"{request.remote} at {self._node.name}"


def _in_words(name: str, done: Invalidated) -> str:
    """The explanation for a user whose version no node runs yet."""
    stay = " and ".join(f"{encoder} ({held} on this node)" for encoder, held in done.of_use.items())
    return (
        f"{name}: no node runs version {done.version} yet; the first node that runs it makes it current. Until then, "
        f"features of {stay or 'the present version'} still answer requests. To drop them now, use --now (over HTTP, "
        '"now": true). To undo this, name the version that runs'
    )


def _location(digest: bytes, encoder: str, version: str) -> str:
    """The URL of these features, which stays valid if the node's own encoder changes."""
    return f"/v1/features/{format_digest(digest)}?{urlencode({'encoder': encoder, 'version': version})}"
