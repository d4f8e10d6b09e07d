"""Runs socket lookups and puts through the same resolution and validation as their HTTP routes.

Whatever this module declines, the client repeats over HTTP, which reports the error or fails over to another node.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING

from ...common.discovery.interfaces import is_loopback
from ...protocol import messages
from ...protocol.errors import EdgeCacheError, RemoteProtocolError
from ...protocol.http import TIMEOUT_MS_MAX, UNBOUND
from ...protocol.keys import FeatureKey, SearchableKey, check_names
from ...protocol.payload import parse
from ..catalog.errors import UnknownEncoder
from ..inconclusive import InconclusiveMiss
from ..lookup.query import FeatureQuery, RequestTimeout, deadline
from .response import DECLINED, PeerResponse, build_located_response

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ..catalog.versions import Versions
    from ..persistent_state import PersistentState
    from ..requests.reads import Reads
    from ..requests.uploads import Uploads
    from ..writes.coordinator import WriteCoordinator

_WILDCARD_HOSTS = ("", "0.0.0.0", "::")
_NOT_STORED = 0, "", ""
_DEFAULT_QUERY = FeatureQuery(None, None)  # Requests without a timeout get the default of HTTP.

_log = logging.getLogger(__name__)


@lru_cache(256)
def http_admits(http_host: str, is_secured: bool, local_host: str | None) -> bool:
    """Return whether HTTP on `http_host` would serve a client that reached the peer port on `local_host`.

    On a secured node, such a client has proved that it has the cluster key. `local_host` is None for the Unix socket,
    whose clients prove nothing: HTTP waives the token only on loopback.
    """
    if http_host in _WILDCARD_HOSTS:
        return True
    if local_host is None:
        return not is_secured or is_loopback(http_host)
    return local_host == http_host or is_loopback(local_host)


class ClientApi:
    """Handles the client requests that may wait for the disk, peers or the cloud."""

    def __init__(
        self,
        *,
        reads: Reads,
        uploads: Uploads,
        writes: WriteCoordinator,
        versions: Versions,
        persistence: PersistentState,
        latest_stamp: Callable[[], int],
    ) -> None:
        self.latest_stamp = latest_stamp
        self._reads = reads
        self._uploads = uploads
        self._writes = writes
        self._versions = versions
        self._persistence = persistence
        self._has_stored = False  # The first put waits for the node's own encoder, whose name it might otherwise take.

    async def look_up(self, request: messages.ClientLookup, stream: str) -> PeerResponse:
        """Respond as GET would or, with `locate`, as HEAD would."""
        try:
            query = _parse_query(
                request.encoder, request.version, request.no_wait, request.min_fidelity, request.timeout_ms
            )
            if request.locate:
                place = await self._reads.locate(request.digest, query)
                if place.found is not None:
                    encoder = self._versions.registry.display_name(place.encoder)
                    return PeerResponse(messages.Located(*place.found, encoder))
                unresolved = place.error
            else:
                result = await self._reads.get(request.digest, query, stream)
                if result.found is not None:
                    return build_located_response(result.found)
                unresolved = result.error
        except Exception as error:
            return _describe_failure(error, self.latest_stamp())
        return _describe_failure(unresolved, self.latest_stamp())

    def put_nowait(self, request: messages.ClientPut, blob: memoryview, stream: str) -> PeerResponse | None:
        """Store routine puts on a node without peers. After None, nothing has been stored and `put` must be used."""
        items, versions = request.items, self._versions
        if request.deferred or not self._has_stored or not self._writes.can_put_alone():
            return None
        is_fill, since = items[0].fill, items[0].since
        if len({item.digest for item in items if item.fill == is_fill and item.since == since}) < len(items):
            return None
        try:
            query = _parse_query(request.encoder, request.version)
            encoder = versions.resolver.resolve(query.encoder, query.version, declare=True)
            unbound = [parse(body) for body in _split_blob(items, blob)]
        except EdgeCacheError:
            return None
        registry = versions.registry
        if encoder == registry.own or registry.get(encoder.digest) is None or not versions.table.is_current(encoder):
            return None
        if {payload.dim for payload in unbound} != {dim := registry.dimension(encoder).dim}:
            return None  # A new encoder or dimension must be announced.
        entries = [
            ((SearchableKey if payload.is_searchable else FeatureKey)(item.digest, encoder), payload)
            for item, payload in zip(items, unbound, strict=True)
        ]
        registry.register_put(encoder, dim)
        stored = self._writes.put_alone(entries, stream, is_fill=is_fill, since=since, fence=request.fence)
        if stored is None:
            return None
        return PeerResponse(messages.ClientStored(list(map(int, stored)), registry.version_of(encoder)))

    async def put(self, request: messages.ClientPut, blob: memoryview, stream: str) -> PeerResponse:
        """Store and replicate the payloads concurrently. Raises `RemoteProtocolError` if their sizes are wrong."""
        items = request.items
        bodies = zip(items, _split_blob(items, blob), strict=True)
        try:
            async with deadline(_DEFAULT_QUERY):
                if len(items) == 1:
                    results = [await self._store(request, items[0], blob, stream)]
                else:
                    await self._persistence.wait_for_backlog()
                    if (response := self.put_nowait(request, blob, stream)) is not None:
                        return response
                    results = await asyncio.gather(*(self._store(request, *body, stream) for body in bodies))
        except RequestTimeout:
            return DECLINED
        copies, versions, warnings = zip(*results, strict=True)
        overtaken = [index for index, count in enumerate(copies) if count is None]
        return PeerResponse(
            messages.ClientStored([count or 0 for count in copies], max(versions), max(warnings), overtaken)
        )

    async def _store(
        self, request: messages.ClientPut, item: messages.PutItem, body: memoryview, stream: str
    ) -> tuple[int | None, str, str]:
        """Store one payload, and return its copy count (None if overtaken), its encoder's version and any warning."""
        try:
            query = _parse_query(request.encoder, request.version, request.no_wait)
            query = replace(query, fence=request.fence, since=0 if request.deferred else item.since)
            stored, warning = await self._uploads.store(
                UNBOUND, bytes(body), item.digest, query, stream=stream, is_fill=item.fill
            )
        except Exception as error:
            if not isinstance(error, EdgeCacheError):
                _log.exception("a put on the socket failed")
            return _NOT_STORED
        self._has_stored = True
        return (
            None if stored.is_overtaken else stored.copies,
            self._versions.registry.version_of(stored.payload.key.encoder),
            warning or "",
        )


@lru_cache(256)
def _parse_query(
    encoder: str, version: str, no_wait: bool = False, min_fidelity: float = -1.0, timeout_ms: int = 0
) -> FeatureQuery:
    """Return the equivalent HTTP query. Raises `InvalidValue` for a malformed name or version."""
    check_names(encoder or None, version or None)
    return FeatureQuery(
        encoder or None,
        version or None,
        min_fidelity=min_fidelity,
        timeout_s=min(timeout_ms, TIMEOUT_MS_MAX) / 1000 or _DEFAULT_QUERY.timeout_s,
        wait_s=0.0 if no_wait else None,
    )


def _split_blob(items: Sequence[messages.PutItem], blob: memoryview) -> list[memoryview]:
    """Return the payload of each item. Raises `RemoteProtocolError` if their sizes are wrong."""
    bodies, end = [], 0
    for item in items:
        bodies.append(blob[end : end + item.size])
        end += item.size
    if end != len(blob):
        raise RemoteProtocolError(f"ClientPut lists {end} bytes, but its blob has {len(blob)}")
    return bodies


def _describe_failure(error: Exception | None, latest: int) -> PeerResponse:
    """Return the response to a lookup that missed or raised `error`. `latest` is the node's highest stamp."""
    if error is None or isinstance(error, UnknownEncoder):
        return PeerResponse(messages.Missing(latest))
    if isinstance(error, InconclusiveMiss | RequestTimeout):
        detail = error.detail if isinstance(error, InconclusiveMiss) else str(error)
        return PeerResponse(messages.Inconclusive(detail, latest))
    if not isinstance(error, EdgeCacheError):
        _log.error("a lookup on the socket failed", exc_info=error)
    return DECLINED
