"""Parses and verifies the HTTP responses of nodes.

Every parser raises `Refused` for an error response, and `CorruptPayload` for a response that no working node would
send. The HTTP transport handles `CorruptPayload` by trying the next node.
"""

from __future__ import annotations

import json
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import unquote

import msgspec

from ...common.concurrency_window import IN_FLIGHT_BYTES_MAX, IN_FLIGHT_MIN
from ...protocol import api
from ...protocol.errors import CorruptPayload, InvalidValue
from ...protocol.features import Features
from ...protocol.http import WINDOW_BYTES_HEADER, WINDOW_IMAGES_HEADER
from ...protocol.keys import parse_digest
from ...protocol.messages import ClientStored
from ...protocol.problems import ProblemCode
from ...protocol.tensor_files import InvalidTensor, safetensors_entries
from ..errors import NO_DETAILS, InconclusiveMiss
from ..models import BatchResult, FeatureLocation, RequestOptions
from ..similarity import Similar, SimilarMatch
from ..transports.default_encoder import EncoderName
from ..transports.payload_decoder import verify_payload
from ..transports.urls import parse_membership

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ..transports.http import HttpResponse

_T = TypeVar("_T")

_NODE_FIELDS = ("id", "name", "http")
_MEMBER_FIELDS = (*_NODE_FIELDS, "peer", "state", "capacity_bytes", "used_bytes")


def identify_encoder(result: object) -> EncoderName | None:
    """Return the encoder that a node chose for a parsed `result`, or None if the result does not show it."""
    if isinstance(result, Features):
        return EncoderName.from_identity(result.key.encoder)
    if isinstance(result, FeatureLocation | Similar):
        return EncoderName.parse(result.encoder)
    if isinstance(result, BatchResult):
        encoders = (EncoderName.from_identity(features.key.encoder) for features in result.values())
        return next((encoder for encoder in encoders if encoder.is_model), None)
    if isinstance(result, dict):  # These are the locations of a batch.
        names = (identify_encoder(location) for location in result.values())
        return next((name for name in names if name is not None and name.is_model), None)
    return None


def parse_window(response: HttpResponse) -> tuple[int, int]:
    """Return the images and bytes that a bulk job should have in flight. A proxy may drop the headers."""
    try:
        return int(response.headers[WINDOW_IMAGES_HEADER]), int(response.headers[WINDOW_BYTES_HEADER])
    except (KeyError, ValueError):
        return IN_FLIGHT_MIN, IN_FLIGHT_BYTES_MAX


def parse_features(response: HttpResponse, digest: bytes, options: RequestOptions) -> Features:
    """Return the features in `response`, after verifying their checksum and that they match `digest` and `options`."""
    if response.status != 200:
        raise response.to_error()
    headers = response.headers
    source, node = headers.get("EdgeCache-Source", ""), unquote(headers.get("EdgeCache-Node", ""))
    return verify_payload(response.body, digest, options, source, node, headers.get("EdgeCache-Converted-From"))


def parse_optional_features(response: HttpResponse, digest: bytes, options: RequestOptions) -> Features | None:
    """Return the verified features in `response`, or None if the node reports a definite miss."""
    if response.status == 404:
        response.to_error()  # This raises CorruptPayload if the 404 did not come from a node.
        return None
    _raise_if_inconclusive(response)
    return parse_features(response, digest, options)


def parse_linked_features(response: HttpResponse, digest: bytes, options: RequestOptions) -> Features | None:
    """Return the verified features of `digest` or of the earlier image that it links to, or None on a miss."""
    earlier = response.headers.get("EdgeCache-Reused-From")
    if earlier is None or options.reuse is None or response.status != 200:
        return parse_optional_features(response, digest, options)
    try:
        features = parse_features(response, parse_digest(earlier), options)
    except InvalidValue as error:
        raise CorruptPayload(f"EdgeCache-Reused-From: {error}") from None
    features.reused_from = features.key.digest.hex()
    return features


def parse_batch(response: HttpResponse, digests: list[bytes], options: RequestOptions) -> BatchResult[bytes]:
    """Return the verified features in a batchGet response, keyed by digest. Misses are omitted."""
    _raise_if_inconclusive(response)
    if response.status != 200:
        raise response.to_error()
    try:
        metadata, entries = safetensors_entries(response.body)
        sources = json.loads(metadata["origin"])
        hits: BatchResult[bytes] = BatchResult()
        hits.unanswered = frozenset(map(bytes.fromhex, json.loads(metadata.get("unanswered", "[]"))))
        links = {} if options.reuse is None else dict(json.loads(metadata.get("reused_from", "{}")))
        for digest in digests:
            if (data := entries.get(digest.hex())) is not None:
                source, node = sources[digest.hex()]
                owner = parse_digest(links[digest.hex()]) if digest.hex() in links else digest
                hits[digest] = verify_payload(bytes(data), owner, options, str(source), str(node))
                if owner != digest:
                    hits[digest].reused_from = owner.hex()
        return hits
    except (InvalidTensor, InvalidValue, KeyError, TypeError, ValueError) as error:
        raise CorruptPayload(f"malformed batch response: {error}") from None


def parse_location(response: HttpResponse) -> FeatureLocation | None:
    """Return where the features are stored according to a HEAD response, or None on a miss."""
    _raise_if_inconclusive(response)
    if not _is_found(response, is_from_node="EdgeCache-Digest" in response.headers):
        return None
    return FeatureLocation(
        *(unquote(response.headers.get(f"EdgeCache-{name}", "")) for name in ("Source", "Node", "Encoder"))
    )


def parse_locations(response: HttpResponse, digests: Sequence[bytes]) -> dict[bytes, FeatureLocation | None]:
    """Return what `parse_location` does for each digest of a batch, except for the unanswered ones."""
    if _is_unknown_encoder(response):
        return dict.fromkeys(digests)
    body: api.Locations = _parse_json(response, partial(msgspec.convert, type=api.Locations))[1]
    missing = set(body.missing)
    locations: dict[bytes, FeatureLocation | None] = {}
    for digest in digests:
        if (place := body.found.get(digest.hex())) is not None:
            locations[digest] = FeatureLocation(place.source, place.node, place.encoder)
        elif digest.hex() in missing:
            locations[digest] = None
    return locations


def parse_deletions(response: HttpResponse, digests: Sequence[bytes], hidden: set[bytes]) -> dict[bytes, bool | None]:
    """Return what `parse_deleted` does for each digest of a batch, and add those that a library keeps to `hidden`."""
    if _is_unknown_encoder(response):
        return dict.fromkeys(digests, False)
    body: api.Deletions = _parse_json(response, partial(msgspec.convert, type=api.Deletions))[1]
    hidden.update(digest for digest in digests if digest.hex() in body.hidden)
    outcomes = dict.fromkeys(body.missing, False) | dict.fromkeys(body.deleted, True)
    return {digest: outcomes.get(digest.hex()) for digest in digests}


def _is_unknown_encoder(response: HttpResponse) -> bool:
    return response.status == 404 and response.to_error().code is ProblemCode.UNKNOWN_ENCODER


def parse_deleted(response: HttpResponse) -> bool | None:
    """Return whether any node had the deleted features, or None if only unreachable storage may have them."""
    if response.status == 204 and response.headers.get(api.DELETED_HEADER) == "0":
        return None
    return _is_found(response, is_from_node=response.status == 204)


def parse_similar(response: HttpResponse) -> Similar:
    """Return the matches and the coverage counters of a similarity search."""
    body: api.Similar = _parse_json(response, partial(msgspec.convert, type=api.Similar))[1]
    matches = Similar(
        SimilarMatch(match.digest.removeprefix("sha256:"), match.cosine, match.labels) for match in body.similar
    )
    matches.encoder = f"{body.encoder}@{body.version}" if body.encoder else ""
    matches.compared, matches.unread = body.compared, body.unread
    matches.lost = body.lost
    matches.other_weights = body.other_weights
    matches.notice = body.notice
    matches.labels = tuple(body.labels)
    matches.opening = tuple(body.opening)
    matches.asked, matches.answered = body.asked, body.answered
    return matches


def parse_labeled(response: HttpResponse) -> None:
    """Raise unless the node stored a label."""
    if response.status != 204:
        raise response.to_error()


def parse_labeled_batch(response: HttpResponse, count: int) -> list[bool]:
    """Return whether the node stored each of `count` labels."""
    body: api.LabelStatuses = _parse_json(response, partial(msgspec.convert, type=api.LabelStatuses))[1]
    if len(body.statuses) != count:
        raise CorruptPayload(f"the response has {len(body.statuses)} statuses for {count} labels")
    return [status == 204 for status in body.statuses]


def parse_stored(response: HttpResponse) -> api.Stored:
    """Return the result of a put or a link."""
    return _parse_json(response, lambda body: msgspec.convert(body, api.Stored))[1]


def parse_stored_batch(response: HttpResponse) -> ClientStored:
    """Return the result of a batch of puts, in the form that the socket uses."""
    stored: api.StoredBatch = _parse_json(response, partial(msgspec.convert, type=api.StoredBatch))[1]
    return ClientStored(stored.copies, stored.version, stored.warning, stored.overtaken)


def parse_invalidation(response: HttpResponse) -> dict[str, Any]:
    """Return the validated body of POST /v1/invalidations."""
    return _parse_json(response, partial(msgspec.convert, type=api.InvalidationResult))[0]


def parse_cluster(response: HttpResponse) -> dict[str, Any]:
    """Return the body of GET /v1/cluster, which must describe the node and its members."""
    return _parse_json(response, partial(parse_membership, node_fields=_NODE_FIELDS, member_fields=_MEMBER_FIELDS))[0]


def parse_stats(response: HttpResponse) -> dict[str, Any]:
    """Return the body of GET /v1/stats, which must contain the basic counters."""
    return _parse_json(response, partial(msgspec.convert, type=api.BaseStats))[0]


def parse_fleet(response: HttpResponse) -> dict[str, Any]:
    """Return the body of GET /v1/fleet."""
    return _parse_json(response, partial(msgspec.convert, type=dict))[0]


def _parse_json(response: HttpResponse, convert: Callable[[Any], _T]) -> tuple[dict[str, Any], _T]:
    """Return the JSON body of a successful response, and the struct that `convert` builds from it."""
    if response.status >= 300:
        raise response.to_error()
    body = response.json()
    try:
        return body, convert(body)
    except msgspec.ValidationError as error:
        raise CorruptPayload(f"the server is not an edgecache node: {error}") from None


def _raise_if_inconclusive(response: HttpResponse) -> None:
    """Raise `InconclusiveMiss` if the response reports that a node that may hold the features is unresponsive."""
    if response.status == 504:
        detail = response.to_error().detail
        raise InconclusiveMiss("a node that may have the features is unresponsive" if detail == NO_DETAILS else detail)


def _is_found(response: HttpResponse, *, is_from_node: bool) -> bool:
    """Return True for a node's success response and False for its 404. Raise for any other response."""
    if response.status < 300 and is_from_node:
        return True
    error = response.to_error()
    if error.status != 404:
        raise error
    return False
