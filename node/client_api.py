"""Runs socket lookups and puts through the same resolution and validation as their HTTP routes.

Whatever this module declines, the client repeats over HTTP, which reports the error or fails over to another node.
"""

from __future__ import annotations

import asyncio
import logging
from functools import lru_cache
from itertools import accumulate
from typing import TYPE_CHECKING

from ..common.discovery.interfaces import is_loopback
from ..protocol import messages
from ..protocol.errors import RemoteProtocolError
from ..protocol.http import UNBOUND
from ..protocol.keys import FeatureKey, check_names
from .http.encoder_selection import EncoderSelector, find_first
from .http.problems import Problem, to_problem
from .http.query import FeatureQuery, deadline
from .http.uploads import store_upload
from .serving.response import DECLINED, MISSING, PeerResponse, build_located_response

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ..protocol.keys import EncoderIdentity
    from .access_log import AccessLog
    from .http.node_api import NodeApi

_WILDCARD_HOSTS = ("", "0.0.0.0", "::")
_NOT_STORED = 0, "", ""
_DEFAULT_QUERY = FeatureQuery(None, None)  # Socket requests carry no timeout, so they get the default of HTTP.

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
        self, node: NodeApi, wait_for_disk: Callable[[], Awaitable[None]], access_log: AccessLog | None
    ) -> None:
        self._node = node
        self._selector = EncoderSelector(node)
        self._wait_for_disk = wait_for_disk
        self._access_log = access_log

    async def look_up(self, request: messages.ClientLookup, stream: str) -> PeerResponse:
        """Respond as GET would or, with `locate`, as HEAD would."""
        lookup, access_log = self._node.lookup, None if request.locate else self._access_log

        async def attempt(encoder: EncoderIdentity, wait_s: float | None) -> PeerResponse | None:
            key = FeatureKey(request.digest, encoder)
            if not request.locate:
                found = await lookup.get(key, min_fidelity=request.min_fidelity, stream=stream, wait_s=wait_s)
                return None if found is None else build_located_response(found)
            place = await lookup.locate(key, wait_s=wait_s)
            return place and PeerResponse(messages.Located(*place, self._node.versions.registry.display_name(encoder)))

        if access_log is not None:
            access_log.record_requests([request.digest])
        try:
            async with deadline(_DEFAULT_QUERY):
                candidates = await self._selector.find_candidates(_parse_query(request.encoder, request.version))
                _, response = await find_first(candidates.encoders, attempt, 0.0 if request.no_wait else None)
        except Exception as error:
            return _describe_failure(error)
        if response is not None:
            return response
        if access_log is not None:
            access_log.record_misses([request.digest])
        return MISSING if candidates.error is None else _describe_failure(candidates.error)

    async def put(self, request: messages.ClientPut, blob: memoryview, stream: str) -> PeerResponse:
        """Store and replicate the payloads concurrently. Raises `RemoteProtocolError` if their sizes are wrong."""
        items = request.items
        ends = list(accumulate(item.size for item in items))
        if ends[-1] != len(blob):
            raise RemoteProtocolError(f"ClientPut lists {ends[-1]} bytes, but its blob has {len(blob)}")
        try:
            async with deadline(_DEFAULT_QUERY):
                if len(items) == 1:
                    results = [await self._store(request, items[0], blob, stream)]
                else:
                    await self._wait_for_disk()  # A bulk load would otherwise overflow the disk's write queue.
                    bodies = ((item, blob[end - item.size : end]) for item, end in zip(items, ends, strict=True))
                    results = await asyncio.gather(*(self._store(request, *body, stream) for body in bodies))
        except Problem:
            return DECLINED
        copies, versions, warnings = zip(*results, strict=True)
        return PeerResponse(messages.ClientStored(list(copies), max(versions), max(warnings)))

    async def _store(
        self, request: messages.ClientPut, item: messages.PutItem, body: memoryview, stream: str
    ) -> tuple[int, str, str]:
        """Store one payload, and return its number of copies, its encoder's version and any warning."""
        try:
            query = _parse_query(request.encoder, request.version)
            stored, warning = await store_upload(
                self._node, self._selector, UNBOUND, bytes(body), item.digest, query,
                stream=stream, is_fill=item.fill, is_deferred=request.deferred,
            )  # fmt: skip
        except Exception as error:
            if to_problem(error) is None:
                _log.exception("a put on the socket failed")
            return _NOT_STORED
        return stored.copies, self._node.versions.registry.version_of(stored.payload.key.encoder), warning or ""


@lru_cache(256)
def _parse_query(encoder: str, version: str) -> FeatureQuery:
    """Return the equivalent HTTP query. Raises `InvalidValue` for a malformed name or version."""
    check_names(encoder or None, version or None)
    return FeatureQuery(encoder or None, version or None)


def _describe_failure(error: Exception) -> PeerResponse:
    """Return the response to a lookup that raised `error`."""
    if (problem := to_problem(error)) is None:
        _log.error("a lookup on the socket failed", exc_info=error)
        return DECLINED
    if problem.status == 504:
        return PeerResponse(messages.Inconclusive(problem.detail))
    return MISSING if problem.status == 404 else DECLINED
