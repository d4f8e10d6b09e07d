"""Reads what a node's memory answered: checks the payloads, and decodes them at once.

The part in C does both (`protocol/_received.h`) for payloads like one that was checked before, as nearly all of
an encoder are. `payload.parse` checks the others, and all where there is no such part.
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
    """What the payloads of an encoder have in common."""

    header: bytes
    nbytes: int
    tokens: int
    dim: int


class Looked:
    """Reads the answers of one node, on any thread."""

    def __init__(self, node: str, in_a_second: Callable[[Callable[[], None]], object]) -> None:
        """`node` is its name; `in_a_second`: as for `Results`."""
        self._node = node
        self._results = Results(in_a_second)
        self._kinds: dict[tuple[str | None, str | None], _Kind] = {}
        """By the encoder and version that were asked for."""
        self.memory = self._results.memory
        """Gives so many bytes for an answer."""

    def one(self, found: SocketResponse | None, digest: bytes, ask: Wanted, *, copy: bool = True) -> Features | None:
        """The features that the node's memory had; None if it had none, or others than it should.

        Without `copy` nothing is decoded yet.
        """
        if found is None or not isinstance(found[0], messages.Found):
            return None
        read = self._read(found[1], [len(found[1])], [digest], ask) if copy else []
        return read[0] if read else self._checked(found[1], digest, ask)

    def many(
        self, found: SocketResponse | None, digests: Sequence[bytes], ask: Wanted, *, copy: bool = True
    ) -> dict[bytes, Features]:
        """As `one`, for several images."""
        here: dict[bytes, Features] = {}
        if found is None or not isinstance(found[0], messages.Batch) or len(found[0].sizes) != len(digests):
            return here
        blob, sizes = found[1], found[0].sizes
        if min(sizes, default=0) <= 0:
            digests = [digest for digest, size in zip(digests, sizes, strict=True) if size > 0]
            sizes = [size for size in sizes if size > 0]
        while sizes:
            if read := self._read(blob, sizes, digests, ask) if copy else []:
                here.update(zip(digests, read, strict=False))
            elif (one := self._checked(blob[: sizes[0]], digests[0], ask)) is not None:
                here[digests[0]] = one
            done = len(read) or 1
            blob, sizes, digests = blob[sum(sizes[:done]) :], sizes[done:], digests[done:]
        return here

    def _read(self, blob: memoryview, sizes: list[int], digests: Sequence[bytes], ask: Wanted) -> list[Features]:
        """The features of the first payloads in `blob`, as many as the part in C takes together; perhaps none."""
        kind = self._kinds.get((ask.encoder, ask.version))
        if kind is None or sizes[0] != kind.nbytes or len(blob) < kind.nbytes:
            return []
        count = len(sizes)
        if not may_share(count, kind.tokens, kind.dim) or count * kind.nbytes != len(blob):
            count, blob, digests = 1, blob[: kind.nbytes], digests[:1]
        names = digests if ask.namespace is None else [kept_as(digest, ask.namespace) for digest in digests]
        least = -1.0 if ask.min_fidelity is None else ask.min_fidelity
        values = self._results.array(count * kind.tokens, kind.dim).reshape(count, kind.tokens, kind.dim)
        right = native.read_payloads(blob, b"".join(names), kind.header, least, values)
        values.setflags(write=False)
        described = partial(self._described, blob, digests, ask)
        return list(each_read(values[:right], described))

    def _described(
        self, blob: memoryview, digests: Sequence[bytes], ask: Wanted, _array: NDArray[np.float32], at: int
    ) -> Features:
        size = len(blob) // len(digests)
        return checked(blob[at * size : (at + 1) * size], digests[at], ask, Source.MEMORY, self._node)

    def _checked(self, data: memoryview, digest: bytes, ask: Wanted) -> Features | None:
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
    """The features in a payload that came from `node`; CorruptPayload when it is not what `ask` wants of `digest`."""
    payload = parse(data)
    if payload.key.digest != kept_as(digest, ask.namespace) or not ask.allows(payload):
        raise CorruptPayload(f"payload of {payload.key}: another one was asked for")
    try:
        origin = Source(source)
    except ValueError:
        raise CorruptPayload(f"source {source[:40]!a}: expected {', '.join(Source)}") from None
    key = FeatureKey(digest, payload.key.encoder)
    return Features(payload, key, payload.fidelity, payload.codec.label, origin, node, converted_from)
