"""Reads a node's answers for the client: checks features, and raises refusals."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from urllib.parse import unquote

import msgspec

from ..protocol import messages
from ..protocol import payload as payloads
from ..protocol.errors import CorruptPayload, InvalidValue
from ..protocol.features import Features
from ..protocol.http import NAMESPACE_HEADER
from ..protocol.keys import parse_digest
from ..protocol.namespaces import Namespace, kept_as
from ..protocol.tensor_files import NotATensor, safetensors_entries
from .errors import NO_DETAILS, HolderSilent, Refused
from .transports.payload_decoder import checked

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .transports.http import Answer

_FormT = TypeVar("_FormT")
_DigestT = TypeVar("_DigestT", str, bytes)


class Many(dict[_DigestT, Features]):
    """Features by digest."""

    unanswered: frozenset[_DigestT] = frozenset()
    """Digests without features here that some node may have, and that does not answer."""

    def joined(self, others: Many[_DigestT]) -> Many[_DigestT]:
        """These with `others` added."""
        self.update(others)
        self.unanswered |= others.unanswered
        return self


class Alike(NamedTuple):
    """An image like another one: its SHA-256 as 64 digits, and the cosine of the two, 1 for the same."""

    digest: str
    cosine: float


class Similar(list[Alike]):
    """Images like another one, the nearest first."""

    compared: int = 0
    """How many images were compared."""
    unread: int = 0
    """How many were not, since the node is still reading their features: ask again."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """What a caller asks for: of which encoder, how near to the original, and in which namespace."""

    encoder: str | None
    version: str | None
    min_fidelity: float | None
    namespace: Namespace | None = None

    def query(self) -> dict[str, str]:
        """The query of the request."""
        query = {"encoder": self.encoder, "version": self.version}
        if self.min_fidelity is not None:
            query["min_fidelity"] = f"{self.min_fidelity:.9f}"
        return {name: value for name, value in query.items() if value is not None}

    def look(self, digest: bytes) -> messages.Look:
        """The question for a node's memory alone."""
        least = -1.0 if self.min_fidelity is None else self.min_fidelity
        return messages.Look(kept_as(digest, self.namespace), self.encoder or "", self.version or "", least)

    def look_many(self, digests: Sequence[bytes]) -> messages.LookMany:
        """As `look`, for several images."""
        kept = [kept_as(digest, self.namespace) for digest in digests]
        return messages.LookMany(kept, self.encoder or "", self.version or "")

    def headers(self) -> dict[str, str]:
        """The headers of the request."""
        return {} if self.namespace is None else {NAMESPACE_HEADER: self.namespace.secret}

    def allows(self, payload: payloads.Payload) -> bool:
        """Whether `payload` is what the caller asked for."""
        encoder = payload.key.encoder
        return (
            self.encoder in (None, encoder.name)
            and (self.version in (None, encoder.version) or encoder.is_spelled(self.version))
            and (self.min_fidelity is None or payload.fidelity >= self.min_fidelity)
        )


def features(answer: Answer, digest: bytes, ask: Wanted) -> Features:
    """The features in `answer`. CorruptPayload when they are damaged, or of another image or encoder; Refused."""
    if answer.status != 200:
        raise answer.refusal()
    source, node = answer.headers.get("EdgeCache-Source", ""), unquote(answer.headers.get("EdgeCache-Node", ""))
    return checked(answer.body, digest, ask, source, node, answer.headers.get("EdgeCache-Converted-From"))


def features_of_earlier(answer: Answer, digest: bytes, ask: Wanted) -> Features | None:
    """As `features_if_any`, also of an earlier image to which a link leads."""
    if (earlier := answer.headers.get("EdgeCache-Reused-From")) is None or answer.status != 200:
        return features_if_any(answer, digest, ask)
    try:
        found = features(answer, parse_digest(earlier), ask)
    except InvalidValue as error:
        raise CorruptPayload(f"EdgeCache-Reused-From: {error}") from None
    found.reused_from = found.key.digest.hex()
    return found


def features_if_any(answer: Answer, digest: bytes, ask: Wanted) -> Features | None:
    """As `features`, or None when a node says that no node holds them."""
    if answer.status == 404:
        answer.refusal()
        return None
    _check_heard(answer)
    return features(answer, digest, ask)


def _check_heard(answer: Answer) -> None:
    """HolderSilent if `answer` says that some node that may have the features does not answer."""
    if answer.status == 504:
        detail = answer.refusal().detail
        raise HolderSilent("a node that may have them does not answer" if detail == NO_DETAILS else detail)


def many_features(answer: Answer, digests: list[bytes], ask: Wanted) -> Many[bytes]:
    """The features in the answer to a batch, by the digests that it has. CorruptPayload, HolderSilent and Refused."""
    _check_heard(answer)
    if answer.status != 200:
        raise answer.refusal()
    try:
        metadata, entries = safetensors_entries(answer.body)
        origin = json.loads(metadata["origin"])
        found: Many[bytes] = Many()
        found.unanswered = frozenset(map(bytes.fromhex, json.loads(metadata.get("unanswered", "[]"))))
        for digest in digests:
            if (data := entries.get(digest.hex())) is not None:
                source, node = origin[digest.hex()]
                found[digest] = checked(bytes(data), digest, ask, str(source), str(node))
        return found
    except (NotATensor, KeyError, TypeError, ValueError) as error:
        raise CorruptPayload(f"the batch cannot be read: {error}") from None


@dataclass(frozen=True, slots=True)
class Holding:
    """Where the features of an image are, and whose they are; `source` is the tier of `node`, or how it got there."""

    source: str
    node: str
    encoder: str
    """NAME@VERSION."""


def held(answer: Answer) -> Holding | None:
    """Where the features are that `answer`, to HEAD, is about; None if no node holds them.

    CorruptPayload when no node sent it; HolderSilent and Refused.
    """
    _check_heard(answer)
    if not _says_so(answer, "EdgeCache-Digest" in answer.headers):
        return None
    named = (unquote(answer.headers.get(f"EdgeCache-{name}", "")) for name in ("Source", "Node", "Encoder"))
    return Holding(*named)


def is_forgotten(answer: Answer) -> bool:
    """Whether `answer`, to DELETE, says that a node had the features. CorruptPayload when no node sent it; Refused."""
    return _says_so(answer, answer.status == 204)


def _says_so(answer: Answer, is_of_a_node: bool) -> bool:
    if answer.status < 300 and is_of_a_node:
        return True
    refusal = answer.refusal()
    if refusal.status != 404:
        raise refusal
    return False


class Stored(msgspec.Struct):
    """The result of a put: how many nodes now hold the features, and under which version."""

    copies: int
    version: str = ""
    warning: str = ""


class _Alike(msgspec.Struct):
    digest: str
    cosine: float


class _Similar(msgspec.Struct):
    similar: list[_Alike]
    compared: int
    unread: int


def similar(answer: Answer) -> Similar:
    """The images in `answer` that are like the one asked about. CorruptPayload when no node sent it; Refused."""
    if (
        answer.status == 400 and "/similar" in (refusal := answer.refusal()).detail
    ):  # an older one takes it for a digest
        raise Refused(400, "the node is of an older release, which finds no similar pictures: update it") from refusal
    body = _json(answer, _Similar)[1]
    found = Similar(Alike(one.digest.removeprefix("sha256:"), one.cosine) for one in body.similar)
    found.compared, found.unread = body.compared, body.unread
    return found


class _Invalidated(msgspec.Struct):
    forgotten: int


class _Node(msgspec.Struct):
    id: str
    name: str
    http: str


class _Member(_Node):
    peer: str
    state: str
    capacity_bytes: int
    used_bytes: int


class _Cluster(msgspec.Struct):
    node: _Node
    members: list[_Member]


class _Stats(msgspec.Struct):
    requests: int
    hits: dict[str, int]
    misses: int
    encodes: int
    coalesced: int
    evictions: int
    bytes_in: int
    bytes_out: int
    items: int
    used_bytes: int
    capacity_bytes: int


def stored(answer: Answer) -> Stored:
    """The result of a put. CorruptPayload when no node sent it; Refused."""
    return _json(answer, Stored)[1]


def invalidation(answer: Answer) -> dict[str, Any]:
    """What a node says of an invalidation. CorruptPayload when no node sent it; Refused."""
    return _json(answer, _Invalidated)[0]


def cluster(answer: Answer) -> dict[str, Any]:
    """The body of GET /v1/cluster. CorruptPayload when the node or its members are missing; Refused."""
    return _json(answer, _Cluster)[0]


def stats(answer: Answer) -> dict[str, Any]:
    """The body of GET /v1/stats. CorruptPayload when a counter that every node has is missing; Refused."""
    return _json(answer, _Stats)[0]


def _json(answer: Answer, form: type[_FormT]) -> tuple[dict[str, Any], _FormT]:
    """The JSON of `answer`, and the part of it that fits `form`."""
    if answer.status >= 300:
        raise answer.refusal()
    body = answer.json()
    try:
        return body, msgspec.convert(body, form)
    except msgspec.ValidationError as error:
        raise CorruptPayload(f"what answers there is no node: {error}") from None
