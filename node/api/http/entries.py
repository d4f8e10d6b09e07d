"""The endpoints that list, export and import entries."""

from __future__ import annotations

import math
import secrets
import time
from typing import TYPE_CHECKING

import msgspec
from aiohttp import hdrs, web

from ....protocol.errors import InvalidValue
from ....protocol.fences import parse_stamp
from ....protocol.function_encoders import belongs_to_version, function_encoder
from ....protocol.keys import format_digest
from ....protocol.labels import parse_label_query, parse_time
from ....protocol.listing import (
    PAGE_BYTES_MAX,
    PAGE_ENTRIES_MAX,
    POSITION_END,
    Cursor,
    Entry,
    EntryPage,
    ListingMediaType,
    join_frames,
    parse_prefixes,
)
from ...lookup.query import FeatureQuery, deadline
from ...validity.versions.errors import UnknownEncoder
from .bodies import GENERIC_TYPES, content_type, defer_continue
from .listings import find_listable_encoders, find_unanswered
from .problems import Problem
from .query import parse_bool, parse_positive_int, parse_query
from .responses import json_response, negotiate_media_type
from .transfers import send_body, upload_deadline

if TYPE_CHECKING:
    from ....protocol.keys import EncoderIdentity
    from ...listing.cluster_lister import Page
    from ...listing.merging import ListedEntry
    from .backend import Backend
    from .features import FeaturesApi

_FILTERS = ("encoder", "version", "camera", "since", "until", "added_since", "prefix")
LIST_PARAMETERS = (*_FILTERS, "limit", "cursor", "timeout_ms")
IMPORT_PARAMETERS = ("exported", "overwrite", "timeout_ms")


class EntriesApi:
    """Handles GET and POST /v1/entries."""

    def __init__(self, node: Backend, features: FeaturesApi) -> None:
        self._node = node
        self._bodies = features.bodies

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v1/entries", self.list_entries, allow_head=False),
            web.post("/v1/entries", self.import_entries, expect_handler=defer_continue),
        ]

    async def list_entries(self, request: web.Request) -> web.StreamResponse:
        """Respond with one page of the cluster's entries and, if the client accepts them, their payloads."""
        query, given = _parse_query(request, LIST_PARAMETERS), request.query
        has_payloads = negotiate_media_type(request, ListingMediaType) == ListingMediaType.FRAMES
        where = parse_label_query(given.get("camera"), given.get("since"), given.get("until"), time.time())
        added_since = None
        if "added_since" in given:
            added_since = parse_time("added_since", given["added_since"], time.time())
        prefixes = parse_prefixes(given["prefix"]) if "prefix" in given else ()
        limit = parse_positive_int("limit", given.get("limit", str(PAGE_ENTRIES_MAX)), PAGE_ENTRIES_MAX)
        cursor = Cursor.parse(given["cursor"]) if "cursor" in given else Cursor(secrets.randbits(63))
        lister, stamp = self._node.lister, self._node.writes.clock()
        async with deadline(query):
            encoders = await self._select_encoders(query, is_first_page="cursor" not in given)
            vanished = self._node.roster.known.list_vanished(self._node.reachability.running_names())
            bytes_max, exported = (PAGE_BYTES_MAX, stamp) if has_payloads else (math.inf, 0)
            page = await lister.list_page(encoders, cursor, limit, where, bytes_max, added_since, exported, prefixes)
        if not has_payloads:
            body = msgspec.json.encode(self._describe(page, encoders, stamp, vanished))
            return web.Response(body=body, content_type=ListingMediaType.JSON)
        async with self._bodies.reserve(2 * page.size_bytes):
            async with deadline(query):
                found = await lister.read(page)
            head = msgspec.json.encode(self._describe(page, encoders, stamp, vanished))
            return await _send(request, join_frames([head, *(each.data for each in found)]))

    async def _select_encoders(self, query: FeatureQuery, *, is_first_page: bool) -> list[EncoderIdentity]:
        """Return the current encoders that match `query`. On the first page, raise if it names none that is known."""
        selector = self._node.encoder_selector
        await selector.wait_for_initial_sync()

        def select() -> list[EncoderIdentity]:
            return [each for each in find_listable_encoders(self._node) if _matches(each, query)]

        if query.encoder is not None and is_first_page and not select():
            await selector.resolve(query)  # This waits for an encoder that is loading, or explains the name.
            if not select():
                raise UnknownEncoder(f"{query.encoder}: this encoder has no entries that can be listed")
        return select()

    def _describe(self, page: Page, encoders: list[EncoderIdentity], stamp: int, vanished: list[str]) -> EntryPage:
        node, registry = self._node, self._node.versions.registry
        entries = list(map(self._describe_entry, page.entries))
        labels_only = list(map(self._describe_entry, page.labels_only))
        cursor, progress = None, 1.0
        if page.cursor is not None:
            done = sum(each.digest < page.cursor.encoder for each in encoders) + page.cursor.start / POSITION_END
            cursor, progress = page.cursor.format(), done / len(encoders)
        names = list(map(registry.display_name, encoders))
        unanswered, remedy = find_unanswered(node, page)
        stale = [format_digest(entry.key.digest) for entry in page.entries if entry.has_stale_labels and entry.labels]
        return EntryPage(
            entries, cursor, progress, page.unlisted, unanswered, names, stamp, remedy, labels_only, vanished, stale
        )

    def _describe_entry(self, entry: ListedEntry) -> Entry:
        return Entry(
            format_digest(entry.key.digest),
            entry.key.encoder.name,
            self._node.versions.registry.version_of(entry.key.encoder),
            entry.size_bytes,
            entry.labels,
            entry.is_query,
            entry.is_pruned,
        )

    async def import_entries(self, request: web.Request) -> web.StreamResponse:
        """Store a batch of exported features with their labels."""
        query = _parse_query(request, IMPORT_PARAMETERS)
        if content_type(request) not in {*GENERIC_TYPES, ListingMediaType.FRAMES}:
            raise Problem(415, f"Content-Type {content_type(request)!a:.80}: expected {ListingMediaType.FRAMES}")
        if "exported" not in request.query:
            raise InvalidValue("exported: missing; pass the stamp of the listing's first page")
        exported = parse_stamp(request.query["exported"], "exported")
        overwrite = parse_bool("overwrite", request.query.get("overwrite", "false"))
        async with upload_deadline(query) as on_progress, self._bodies.read(request, on_progress=on_progress) as body:
            self._node.writes.check_fence(query.fence)
            result = await self._node.imports.store(body, max(1, exported), overwrite=overwrite, fence=query.fence)
        return json_response(result)


def _parse_query(request: web.Request, allowed: tuple[str, ...]) -> FeatureQuery:
    query = parse_query(request, allowed)
    if query.namespace is not None:
        raise InvalidValue("A namespace cannot be listed, exported or imported, because nodes do not know its keys.")
    return query


def _matches(encoder: EncoderIdentity, query: FeatureQuery) -> bool:
    name, version = query.encoder, query.version
    if name is not None and encoder.name not in (name, function_encoder(name)):
        return False
    return version is None or encoder.is_spelled(version) or belongs_to_version(encoder.name, encoder.version, version)


async def _send(request: web.Request, body: bytes) -> web.StreamResponse:
    response = web.StreamResponse(headers={hdrs.CONTENT_TYPE: ListingMediaType.FRAMES})
    response.content_length = len(body)
    await send_body(request, response, [body])
    return response
