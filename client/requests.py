"""The operations that the request pipeline runs, and what each does on each transport."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, TypeVar

from ..common.logs import escape_unprintable
from ..common.tasks import offload_if_large
from ..protocol import payload as payloads
from ..protocol.api import Stored
from ..protocol.errors import InvalidValue
from ..protocol.features import Features
from ..protocol.http import (
    BATCH_BYTES_MAX,
    FILL_HEADER,
    UNBOUND,
    UNBOUND_KEY,
    UNBOUND_OPEN_KEY,
    VERSION_2,
    BatchMediaType,
    MediaType,
)
from ..protocol.messages import Message
from ..protocol.names import is_name
from ..protocol.tensor_files import npy_header
from . import responses
from .arguments import Digest, DigestT, batches, digest_bytes, parse_digests
from .errors import InconclusiveMiss, Refused
from .models import BatchResult, FeatureLocation, RequestOptions
from .transports.payload_decoder import SocketResponse
from .transports.socket import SocketTransport

if TYPE_CHECKING:
    from ..protocol.input_tensor import InputTensor
    from ..protocol.notes import Note
    from .options import WarningLog
    from .transports.http import HttpTransport
    from .transports.shared_memory import SharedMemoryTransport

FILL_HEADERS = {FILL_HEADER: "true"}
JSON_HEADERS = {"Content-Type": "application/json"}
_NO_WAIT_HEADERS = {"Prefer": "wait=0"}  # Do not wait for unresponsive nodes (RFC 7240, section 4.3).
_ACCEPT_PAYLOAD = {"Accept": MediaType.PAYLOAD + VERSION_2}
_RESPONSE_BYTES_MAX = 2 * payloads.PAYLOAD_BYTES_MAX

_T = TypeVar("_T")

Exchange: TypeAlias = tuple[Message, Callable[[SocketTransport, SocketResponse | None], bool]]
"""A socket message and the handler of its response, which is None if the connection failed.

The handler returns whether the request is complete.
"""


class Request(ABC, Generic[_T]):
    """A single-use operation that accumulates its `result` as it passes through the transports.

    Every request supports HTTP. To use a faster transport, override `read_memory` or `socket_exchanges`. Neither does
    network I/O, so the same code serves the event loop and the threads that call `SyncClient`.
    """

    __slots__ = ("result",)
    result: _T

    def estimate_read_bytes(self, memory: SharedMemoryTransport) -> int:
        """Estimate how many bytes `read_memory` will produce, so that large reads can move off the event loop."""
        return 0

    def read_memory(self, memory: SharedMemoryTransport) -> bool:
        """Serve as much as possible from shared memory, and return whether the request is complete."""
        return False

    def socket_exchanges(self, transport: SocketTransport) -> Iterable[Exchange]:
        """Return the messages to send over the socket, each with the handler of its response."""
        return ()

    @abstractmethod
    async def send_http(self, http: HttpTransport) -> None:
        """Complete the request over HTTP. Raises `Refused` or `NoNodeAnswers` on failure."""


class GetRequest(Request[Features | None]):
    """Looks up the features of one image. The result is None on a miss.

    With `no_wait`, the node does not wait for unresponsive peers, which suits a caller that can encode the image.
    """

    __slots__ = ("_copy", "_digest", "_generation", "_no_wait", "_options")

    def __init__(self, digest: Digest, options: RequestOptions, copy: bool = True, no_wait: bool = False) -> None:
        self._digest = digest_bytes(digest)
        self._options = options
        self._copy = copy
        self._no_wait = no_wait
        self.result = None

    def estimate_read_bytes(self, memory: SharedMemoryTransport) -> int:
        return memory.estimate_bytes(self._options, copy=self._copy)

    def read_memory(self, memory: SharedMemoryTransport) -> bool:
        if self._copy:
            self.result = memory.get(self._digest, self._options)
        else:
            self.result = memory.view(self._digest, self._options)
        return self.result is not None

    def socket_exchanges(self, transport: SocketTransport) -> Iterable[Exchange]:
        self._generation = transport.generation
        return ((self._options.lookup_message(self._digest), self._handle_response),)

    def _handle_response(self, transport: SocketTransport, response: SocketResponse | None) -> bool:
        """Decode a socket response into `result`, and return whether it was a hit."""
        self.result = transport.decoder.decode(response, self._digest, self._options, copy=self._copy)
        if self.result is None:
            return False  # The socket covers only the node's memory, so a miss is inconclusive.
        transport.record_encoder(self._options, self.result, self._generation)
        return True

    async def send_http(self, http: HttpTransport) -> None:
        digest, options = self._digest, self._options
        self.result = await http.request(
            "GET",
            features_path(digest),
            lambda response: responses.parse_optional_features(response, digest, options),
            query=options.query(),
            headers=_ACCEPT_PAYLOAD | options.headers() | (_NO_WAIT_HEADERS if self._no_wait else {}),
            bytes_max=_RESPONSE_BYTES_MAX,
        )
        if self.result is None and options.reuse is not None:
            self.result = await _follow_link(http, digest, options)


class SharedMemoryProbe(GetRequest):
    """Looks up an image only in shared memory, for when uploading it costs less than an extra round trip.

    It uses the socket just to resolve the encoder, without which shared memory cannot be searched.
    """

    __slots__ = ()

    def socket_exchanges(self, transport: SocketTransport) -> Iterable[Exchange]:
        memory = transport.memory
        return () if memory is None or memory.is_resolved(self._options) else super().socket_exchanges(transport)

    async def send_http(self, http: HttpTransport) -> None:
        """Send nothing, which leaves the result a miss."""


class GetManyRequest(Request[BatchResult[DigestT]]):
    """Looks up several images. Each transport sees only the digests that the previous ones missed."""

    __slots__ = ("_copy", "_digests", "_distinct_count", "_hits", "_keys", "_options")

    def __init__(self, digests: Iterable[DigestT], options: RequestOptions, copy: bool = True) -> None:
        self._keys: list[DigestT]  # The digests as the caller spelled them.
        self._keys, self._digests = parse_digests(digests)
        self._options = options
        self._copy = copy
        self._hits: BatchResult[Any] = BatchResult()  # Keyed by raw digest.
        self._distinct_count = 0  # Computed on demand, so that a batch of hits does not pay for it.

    def estimate_read_bytes(self, memory: SharedMemoryTransport) -> int:
        return len(self._digests) * memory.estimate_bytes(self._options, copy=self._copy)

    def read_memory(self, memory: SharedMemoryTransport) -> bool:
        read = memory.get_many if self._copy else memory.view_many
        for batch in batches(self._digests):
            self._hits.update(read(batch, self._options))
        return self._finish_if_complete()

    def socket_exchanges(self, transport: SocketTransport) -> Iterator[Exchange]:
        for batch in batches(self._missing_digests()):
            yield self._options.batch_lookup_message(batch), partial(self._handle_response, batch, transport.generation)

    def _handle_response(
        self, batch: list[bytes], generation: int, transport: SocketTransport, response: SocketResponse | None
    ) -> bool:
        """Decode the socket response to `batch`, and return whether every digest has now been found."""
        if hits := transport.decoder.decode_batch(response, batch, self._options, copy=self._copy):
            transport.record_encoder(self._options, next(iter(hits.values())), generation)
            self._hits.update(hits)
        return self._finish_if_complete()

    async def send_http(self, http: HttpTransport) -> None:
        try:
            for batch in batches(self._missing_digests()):
                await self._fetch_batch(http, batch)
            if self._options.reuse is not None:
                await self._follow_links(http)
        finally:
            self._build_result()  # A pipeline that fails open returns the hits so far.

    async def _fetch_batch(self, http: HttpTransport, batch: list[bytes]) -> None:
        """Fetch `batch` over HTTP and record its hits, splitting it in half whenever the response is too large."""
        options = self._options
        try:
            hits = await http.request(
                "POST",
                "/v1/features:batchGet",
                lambda response: responses.parse_batch(response, batch, options),
                query=options.query(),
                headers={"Accept": BatchMediaType.PAYLOADS + VERSION_2, **JSON_HEADERS, **options.headers()},
                body=json.dumps({"digests": [digest.hex() for digest in batch]}).encode(),
                bytes_max=2 * BATCH_BYTES_MAX,
                is_quick=False,
            )
        except Refused as error:
            if error.status == 404:  # No node knows the encoder.
                return
            if error.status != 413 or len(batch) == 1:
                raise
        else:
            self._hits.update(hits)
            self._hits.unanswered |= hits.unanswered
            return
        half = len(batch) // 2
        await self._fetch_batch(http, batch[:half])
        await self._fetch_batch(http, batch[half:])

    async def _follow_links(self, http: HttpTransport) -> None:
        """Try the reuse link of each definite miss. The batch route does not follow links, so each takes a request."""
        for digest in self._missing_digests():
            if digest in self._hits.unanswered:
                continue
            try:
                if (features := await _follow_link(http, digest, self._options)) is not None:
                    self._hits[digest] = features
            except InconclusiveMiss:
                self._hits.unanswered |= {digest}

    def _missing_digests(self) -> list[bytes]:
        """Return the distinct digests that have not been found yet."""
        hits = self._hits
        return [digest for digest in dict.fromkeys(self._digests) if digest not in hits]

    def _finish_if_complete(self) -> bool:
        """Set `result` and return True if every digest has been found."""
        count = len(self._hits)
        if count < len(self._digests):
            self._distinct_count = self._distinct_count or len(set(self._digests))
            if count < self._distinct_count:
                return False
        self._build_result()
        return True

    def _build_result(self) -> None:
        """Set `result` to the hits, keyed and ordered as the caller passed the digests."""
        hits: BatchResult[Any] = self._hits
        if [*hits] == self._keys:
            self.result = hits
            return
        digests = dict(zip(self._keys, self._digests, strict=True))
        self.result = BatchResult({key: hits[digest] for key, digest in digests.items() if digest in hits})
        if hits.unanswered:
            self.result.unanswered = frozenset(key for key, digest in digests.items() if digest in hits.unanswered)


class LocateRequest(Request[FeatureLocation | None]):
    """Finds where the features of an image are stored, without transferring them. The result is None on a miss."""

    def __init__(self, digest: Digest, options: RequestOptions) -> None:
        self._digest = digest_bytes(digest)
        self._options = options
        self.result = None

    async def send_http(self, http: HttpTransport) -> None:
        path, options = features_path(self._digest), self._options
        self.result = await http.request(
            "HEAD", path, responses.parse_location, query=options.query(), headers=options.headers()
        )


@dataclass
class PutRequest(Request[Stored]):
    """Stores the features of one image. See `Client.put` for the flags."""

    digest: Digest
    tensor: InputTensor
    options: RequestOptions
    _: KW_ONLY
    note: Note
    durable: bool = False
    exact: bool = False
    fill: bool = False
    fidelity: float = 1.0
    """The fidelity of `tensor` itself, which is below 1 if it was read from the cache in a lossy format."""
    warnings: WarningLog | None = None
    """Where to log a warning in the node's response."""

    def __post_init__(self) -> None:
        self._path = features_path(digest_bytes(self.digest))
        self.result = Stored(copies=0)

    async def send_http(self, http: HttpTransport) -> None:
        is_named = isinstance(self.digest, str) and is_name(self.digest)
        key = UNBOUND_KEY if is_named else UNBOUND_OPEN_KEY
        tensor = self.tensor
        payload = await offload_if_large(
            tensor.values.nbytes, payloads.encode, tensor, key, exact=self.exact, note=self.note
        )
        if self.fidelity < 1.0:
            payload = payload.with_fidelity(payloads.combine_fidelities(self.fidelity, payload.fidelity))
        headers = {"Content-Type": UNBOUND} | (FILL_HEADERS if self.fill and not is_named else {})
        try:
            await self._upload(http, payload.data, headers, {})
        except Refused as error:
            if error.status != 415:
                raise
            await self._upload_as_npy(http)

    async def _upload_as_npy(self, http: HttpTransport) -> None:
        """Upload float32 values to a first-release node, which quantizes them itself unless 8 bits lose too much."""
        if self.note:
            raise InvalidValue(
                f"note {', '.join(self.note)[:200]}: the node runs an older release that cannot store notes; upgrade it"
            ) from None
        body = npy_header(self.tensor.values.shape) + self.tensor.array().astype("<f4", copy=False).tobytes()
        await self._upload(http, body, {"Content-Type": MediaType.NPY}, {"min_fidelity": "1"} if self.exact else {})

    async def _upload(
        self, http: HttpTransport, body: bytes | memoryview, headers: dict[str, str], query: dict[str, str]
    ) -> None:
        """PUT `body` with additional `headers` and `query` parameters, and set `result` from the response."""
        query = self.options.query() | ({"durable": "true"} if self.durable else {}) | query
        headers = headers | self.options.headers()
        self.result = await http.request(
            "PUT", self._path, responses.parse_stored, query=query, headers=headers, body=body
        )
        if self.result.warning and self.warnings is not None:
            self.warnings.warn_once(f"put as {self.options.encoder}", escape_unprintable(self.result.warning))


@dataclass
class EncodeRequest(Request[Features]):
    """Uploads an image file, which a node encodes unless it is cached. It has no default result: use `strict`."""

    digest: bytes
    image: bytes
    options: RequestOptions

    async def send_http(self, http: HttpTransport) -> None:
        self.result = await http.request(
            "POST",
            "/v1/features",
            lambda response: responses.parse_features(response, self.digest, self.options),
            query=self.options.query(),
            headers={**_ACCEPT_PAYLOAD, "Content-Type": "application/octet-stream", **self.options.headers()},
            body=self.image,
            bytes_max=_RESPONSE_BYTES_MAX,
            is_quick=False,
        )


async def _follow_link(http: HttpTransport, digest: bytes, options: RequestOptions) -> Features | None:
    """Return the features of the earlier image that `digest` links to, or None if no link meets `options.reuse`."""
    try:
        return await http.request(
            "GET",
            features_path(digest),
            lambda response: responses.parse_linked_features(response, digest, options),
            query=options.query() | {"reuse": f"{options.reuse:.9f}"},
            headers=_ACCEPT_PAYLOAD | options.headers(),
            bytes_max=_RESPONSE_BYTES_MAX,
        )
    except Refused as error:
        if error.status == 400:  # Older releases do not support links.
            return None
        raise


def features_path(digest: bytes) -> str:
    """Return the URL path of an image's features."""
    return f"/v1/features/{digest.hex()}"
