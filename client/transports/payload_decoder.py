"""Verifies and decodes the payloads in socket responses.

The C extension (`protocol/_received.h`) does both in one pass for a payload whose header matches that of an earlier,
verified one. `payload.parse` verifies all others, and every payload if the extension is not built.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from ...protocol import messages, native
from ...protocol.errors import CorruptPayload
from ...protocol.features import Features, Source
from ...protocol.keys import FeatureKey
from ...protocol.namespaces import kept_as
from ...protocol.payload import Payload, parse
from .buffer_pool import Results, may_share
from .decoded_features import each_read

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import numpy as np
    from numpy.typing import NDArray

    from ..answers import Wanted

KINDS_MAX = 64

SocketResponse = tuple[messages.Message, memoryview]
"""A response message and the binary data that follows it."""


class _Kind(NamedTuple):
    """The header, size and shape that an encoder's payloads are expected to share."""

    header: bytes
    nbytes: int
    tokens: int
    dim: int


class Looked:
    """A thread-safe decoder of one node's socket responses."""

    def __init__(self, node: str, in_a_second: Callable[[Callable[[], None]], object]) -> None:
        """Create a decoder for the node named `node`. `schedule` is passed to `BufferPool`."""
        self._node = node
        self._results = Results(in_a_second)
        self._kinds: dict[tuple[str | None, str | None], _Kind] = {}
        """Keyed by the requested encoder name and version."""
        self.memory = self._results.memory
        """Allocates a receive buffer of the given size."""

    def one(self, found: SocketResponse | None, digest: bytes, ask: Wanted, *, copy: bool = True) -> Features | None:
        """Return the features in a lookup response, or None if they are absent, corrupt or not the ones requested.

        With `copy=False`, decoding is deferred until the values are used.
        """
        if found is None or not isinstance(found[0], messages.Found):
            return None
        decoded = self._read(found[1], [len(found[1])], [digest], ask) if copy else []
        return decoded[0] if decoded else self._checked(found[1], digest, ask)

    def many(
        self, found: SocketResponse | None, digests: Sequence[bytes], ask: Wanted, *, copy: bool = True
    ) -> dict[bytes, Features]:
        """Return the features in a batch response by digest, omitting absent, corrupt and mismatched ones."""
        hits: dict[bytes, Features] = {}
        if found is None or not isinstance(found[0], messages.Batch) or len(found[0].sizes) != len(digests):
            return hits
        blob, sizes = found[1], found[0].sizes
        if min(sizes, default=0) <= 0:
            digests = [digest for digest, size in zip(digests, sizes, strict=True) if size > 0]
            sizes = [size for size in sizes if size > 0]
        while sizes:
            if decoded := self._read(blob, sizes, digests, ask) if copy else []:
                hits.update(zip(digests, decoded, strict=False))
            elif (features := self._checked(blob[: sizes[0]], digests[0], ask)) is not None:
                hits[digests[0]] = features
            consumed = len(decoded) or 1
            blob, sizes, digests = blob[sum(sizes[:consumed]) :], sizes[consumed:], digests[consumed:]
        return hits

    def _read(self, blob: memoryview, sizes: list[int], digests: Sequence[bytes], ask: Wanted) -> list[Features]:
        """Verify and decode the leading payloads in `blob` with the C extension. The result may be partial or empty."""
        template = self._kinds.get((ask.encoder, ask.version))
        if template is None or sizes[0] != template.nbytes or len(blob) < template.nbytes:
            return []
        count = len(sizes)
        if not may_share(count, template.tokens, template.dim) or count * template.nbytes != len(blob):
            count, blob, digests = 1, blob[: template.nbytes], digests[:1]
        stored_digests = digests if ask.namespace is None else [kept_as(digest, ask.namespace) for digest in digests]
        min_fidelity = -1.0 if ask.min_fidelity is None else ask.min_fidelity
        values = self._results.array(count * template.tokens, template.dim).reshape(
            count, template.tokens, template.dim
        )
        valid_count = native.read_payloads(blob, b"".join(stored_digests), template.header, min_fidelity, values)
        values.setflags(write=False)
        load_metadata = partial(self._described, blob, digests, ask)
        return list(each_read(values[:valid_count], load_metadata))

    def _described(
        self, blob: memoryview, digests: Sequence[bytes], ask: Wanted, _array: NDArray[np.float32], at: int
    ) -> Features:
        """Parse payload number `index` in `blob` to supply the metadata of features that are already decoded."""
        size = len(blob) // len(digests)
        return checked(blob[at * size : (at + 1) * size], digests[at], ask, Source.MEMORY, self._node)

    def _checked(self, data: memoryview, digest: bytes, ask: Wanted) -> Features | None:
        """Verify a payload in Python and return its features, or None if it is invalid.

        If the C extension can decode such a payload, its header becomes the template for later ones.
        """
        try:
            features = checked(data, digest, ask, Source.MEMORY, self._node)
        except CorruptPayload:
            return None
        payload = features._values
        assert isinstance(payload, Payload)
        if native.is_built and not payload.compression and not payload.note_bytes:
            if len(self._kinds) >= KINDS_MAX:
                self._kinds.clear()
            header = bytes(payload.data[: payload.body_at])
            self._kinds[ask.encoder, ask.version] = _Kind(header, payload.nbytes, payload.tokens, payload.dim)
        return features


def checked(
    data: bytes | memoryview, digest: bytes, ask: Wanted, source: str, node: str, converted_from: str | None = None
) -> Features:
    """Parse a payload received from `node` and return its features.

    Raises:
        CorruptPayload: If it is damaged or does not match `digest` and `options`, or if `source` is unknown.
    """
    payload = parse(data)
    if payload.key.digest != kept_as(digest, ask.namespace) or not ask.allows(payload):
        raise CorruptPayload(f"payload of {payload.key}: it does not match the request")
    try:
        origin = Source(source)
    except ValueError:
        raise CorruptPayload(f"source {source[:40]!a}: expected {', '.join(Source)}") from None
    key = FeatureKey(digest, payload.key.encoder)
    return Features(payload, key, payload.fidelity, payload.codec.label, origin, node, converted_from)
