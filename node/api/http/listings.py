"""The steps of a listing that GET /v1/entries shares with the reads that take a short digest."""

from __future__ import annotations

import math
import secrets
import time
from typing import TYPE_CHECKING

from ....protocol.coverage import describe_opening, describe_unanswered
from ....protocol.links import is_pseudo_encoder
from ....protocol.listing import PAGE_ENTRIES_MAX, Cursor
from ....protocol.problems import ProblemCode
from ....protocol.short_digests import IN_NAMESPACE, Expansion, Outcome, ShortDigestMatcher, is_short_digest
from ...lookup.query import FeatureQuery, deadline
from ...peers.inconclusive import RETRY_S
from .problems import Problem
from .query import parse_path_digest

if TYPE_CHECKING:
    from aiohttp import web

    from ....protocol.keys import EncoderIdentity
    from ...listing.cluster_lister import Page
    from .backend import Backend


def find_listable_encoders(node: Backend) -> list[EncoderIdentity]:
    current = filter(node.versions.table.is_current, node.versions.registry.known())
    return [encoder for encoder in current if not is_pseudo_encoder(encoder)]


def find_unanswered(node: Backend, page: Page) -> tuple[list[str], str]:
    """Return the names of the members whose entries `page` lacks, and what to do about them."""
    unanswered = sorted(page.unanswered.values())
    if not unanswered and (cause := node.reachability.miss_error()) is not None:
        unanswered = [f"the rest of the cluster ({cause})"]
    remedy = node.reachability.advise() if unanswered else ""
    if page.opening:
        names = [page.unanswered[member] for member in page.opening]
        remedy = f"Retry later: {describe_opening(names)}. {remedy}".rstrip()
    if page.unanswered and not remedy:  # Only the member itself knows what is wrong with its disk.
        remedy = "If that persists, run: edgecache status"
    return unanswered, remedy


async def resolve_path_digest(
    node: Backend, request: web.Request, query: FeatureQuery, *, counts_miss: bool = False
) -> bytes:
    """Return the digest in the request path, expanding it if it is short. See `expand_short_digest`."""
    text = request.match_info["digest"]
    if is_short_digest(text):
        return await expand_short_digest(node, text, query, counts_miss=counts_miss)
    return parse_path_digest(request)


async def expand_short_digest(node: Backend, short: str, query: FeatureQuery, *, counts_miss: bool) -> bytes:
    """Return the only digest that starts with `short`. Raises `Problem` (400, 404 or 504) otherwise.

    `counts_miss` is for the routes whose lookup by a whole digest would have been counted.
    """
    started = time.perf_counter()
    async with deadline(query):
        expansion = await _search_listing(node, short) if query.namespace is None else IN_NAMESPACE
    if expansion.digest is not None:
        return bytes.fromhex(expansion.digest)
    if counts_miss and expansion.is_miss:
        node.lookup.counter.record_keyless_miss(time.perf_counter() - started)
    detail = f"{short}: {expansion.problem}"
    if expansion.outcome is Outcome.INCONCLUSIVE:
        raise Problem(504, detail, code=ProblemCode.INCONCLUSIVE_MISS, headers={"Retry-After": str(math.ceil(RETRY_S))})
    raise Problem(404 if expansion.outcome is Outcome.MISSING else 400, detail)


async def _search_listing(node: Backend, short: str) -> Expansion:
    await node.encoder_selector.wait_for_initial_sync()
    matcher, warning = ShortDigestMatcher([short]), ""
    prefixes = tuple(map(bytes.fromhex, matcher.prefixes))
    cursor: Cursor | None = Cursor(secrets.randbits(63))
    while cursor is not None:
        page = await node.lister.list_page(find_listable_encoders(node), cursor, PAGE_ENTRIES_MAX, prefixes=prefixes)
        for entry in page.entries:
            matcher.add(entry.key.digest.hex())
        warning = warning or describe_unanswered(*find_unanswered(node, page))
        cursor = page.cursor
    return matcher.expand(short, warning)
