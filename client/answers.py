"""Reads a node's answers for the client: checks features, and raises refusals."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeVar

from ..protocol import messages
from ..protocol import payload as payloads
from ..protocol.features import Features
from ..protocol.http import NAMESPACE_HEADER
from ..protocol.namespaces import Namespace, kept_as

if TYPE_CHECKING:
    from collections.abc import Sequence


_DigestT = TypeVar("_DigestT", str, bytes)


class Many(dict[_DigestT, Features]):
    """Features by digest."""

    unanswered: frozenset[_DigestT] = frozenset()
    """Digests without features here that some node may have, and that does not answer."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """What a caller asks for: of which encoder, how near to the original, and in which namespace."""

    encoder: str | None
    version: str | None
    min_fidelity: float | None
    namespace: Namespace | None = None
    reuse: float | None = None
    """On a miss, follow a link that promises at least this cosine similarity."""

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


@dataclass(frozen=True, slots=True)
class Holding:
    """Where the features of an image are, and whose they are; `source` is the tier of `node`, or how it got there."""

    source: str
    node: str
    encoder: str
    """NAME@VERSION."""
