"""The options and results that the client and its transports share."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, TypeVar

from ..common.concurrency_window import SlidingWindow
from ..protocol import messages
from ..protocol import payload as payloads
from ..protocol.features import Features
from ..protocol.function_encoders import holds_image_results
from ..protocol.http import NAMESPACE_HEADER, QUERY_HEADER, TIMEOUT_MS_MAX
from ..protocol.keys import UNNAMED, VERSION_USUAL, EncoderIdentity, FeatureKey, without_fingerprint
from ..protocol.namespaces import Namespace, storage_digest

if TYPE_CHECKING:
    from collections.abc import Sequence


_DigestT = TypeVar("_DigestT", str, bytes)
_declared_encoder = lru_cache(64)(EncoderIdentity.declared)


def to_timeout_ms(timeout_s: float) -> int:
    """Convert a timeout to milliseconds within the range that nodes accept."""
    return max(1, round(min(1000 * timeout_s, TIMEOUT_MS_MAX)))


class BatchResult(dict[_DigestT, Features]):
    """The hits of a batch lookup, keyed by digest."""

    unanswered: frozenset[_DigestT] = frozenset()
    """The digests whose miss is inconclusive because a node that may hold them did not respond."""


@dataclass(frozen=True, slots=True)
class RequestOptions:
    """The validated options of a request: the encoder, the minimum fidelity and the namespace."""

    encoder: str | None
    version: str | None
    min_fidelity: float | None
    namespace: Namespace | None = None
    reuse: float | None = None
    """On a miss, follow a link that promises at least this cosine similarity."""
    is_query: bool = False
    """Whether the image is only a search query, which must not become a search result."""
    window: SlidingWindow | None = field(default=None, compare=False)
    """The window of the bulk job that an image belongs to, or None for an interactive one."""

    def query(self) -> dict[str, str]:
        """Return the HTTP query parameters that select the encoder and the minimum fidelity."""
        query = {"encoder": self.encoder, "version": self.version}
        if self.min_fidelity is not None:
            query["min_fidelity"] = f"{self.min_fidelity:.9f}"
        return {name: value for name, value in query.items() if value is not None}

    def lookup_message(
        self,
        digest: bytes,
        all_tiers: bool = False,
        no_wait: bool = False,
        locate: bool = False,
        timeout_s: float | None = None,
        model_ms: int = 0,
        has_image: bool = False,
        upload: messages.AnnouncedUpload | None = None,
    ) -> messages.ClientGet:
        """Build the socket message that looks up `digest` in a node's memory or in `all_tiers`."""
        min_fidelity = -1.0 if self.min_fidelity is None else float(self.min_fidelity)
        fields = storage_digest(digest, self.namespace), self.encoder or "", self.version or "", min_fidelity
        if not all_tiers:
            return messages.ClientGet(*fields)
        timeout_ms = 0 if timeout_s is None else to_timeout_ms(timeout_s)
        return messages.ClientLookup(*fields, no_wait, locate, timeout_ms, model_ms, has_image, upload)

    def batch_lookup_message(
        self, digests: Sequence[bytes], timeout_s: float | None = None, no_wait: bool = False, model_ms: int = 0
    ) -> messages.ClientBatchGet:
        """Build the socket message that looks up `digests` in memory, and for `timeout_s` in the other tiers."""
        stored_digests = [storage_digest(digest, self.namespace) for digest in digests]
        min_fidelity = -1.0 if self.min_fidelity is None else float(self.min_fidelity)
        timeout_ms = 0 if timeout_s is None else to_timeout_ms(timeout_s)
        return messages.ClientBatchGet(
            stored_digests,
            self.encoder or "",
            self.version or "",
            self.reuse is None,
            min_fidelity,
            timeout_ms,
            no_wait,
            model_ms,
        )

    def declared_key(self, digest: bytes, version: str | None = None) -> FeatureKey:
        """Return the key of features that the caller computed. `version` overrides the requested one."""
        version = version or self.version
        version = VERSION_USUAL if version is None else without_fingerprint(version)
        return FeatureKey(digest, _declared_encoder(self.encoder or UNNAMED, version))

    def headers(self) -> dict[str, str]:
        """Return the HTTP header that carries the namespace or, outside one, marks a query."""
        if self.namespace is not None:
            return {NAMESPACE_HEADER: self.namespace.secret}
        return {QUERY_HEADER: "true"} if self.is_query else {}

    def accepts(self, payload: payloads.Payload) -> bool:
        """Return whether `payload` has the requested encoder, version and fidelity."""
        encoder = payload.key.encoder
        is_requested = self.encoder in (None, encoder.name) and (
            self.version in (None, encoder.version) or encoder.is_spelled(self.version)
        )
        return (is_requested or holds_image_results(encoder, self.encoder, self.version)) and (
            self.min_fidelity is None or payload.fidelity >= self.min_fidelity
        )


@dataclass(frozen=True, slots=True)
class FeatureLocation:
    """Where an image's features are stored. `source` is the tier of `node` that holds them, or where it got them."""

    source: str
    node: str
    encoder: str
    """The encoder, as NAME@VERSION."""
