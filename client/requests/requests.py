"""The operations that the request pipeline runs, and what each does on each transport."""

from __future__ import annotations

import asyncio
import json
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, TypeVar

from ...protocol import messages
from ...protocol import payload as payloads
from ...protocol.encode_errors import error_from_message
from ...protocol.errors import EncoderOverloaded
from ...protocol.features import Features
from ...protocol.frames import Buffer
from ...protocol.http import (
    BATCH_BYTES_MAX,
    CALLER_HEADER,
    HAS_IMAGE_HEADER,
    IMAGE_BYTES_HEADER,
    MODEL_TIME_HEADER,
    PATIENCE_HEADER,
    PRIORITY_BULK,
    PRIORITY_HEADER,
    TIMEOUT_HEADER,
    VERSION_2,
    BatchMediaType,
    MediaType,
)
from ...protocol.messages import Message
from ...protocol.problems import ProblemCode
from ..calls.arguments import Digest, DigestT, batches, digest_bytes, parse_digests
from ..errors import NO_DETAILS, InconclusiveMiss, NoNodeAnswers, Overloaded, Refused
from ..models import BatchResult, FeatureLocation, RequestOptions, to_timeout_ms
from ..transports.payload_decoder import SocketResponse
from ..transports.socket import SocketTransport
from ..transports.urls import is_own_url
from . import responses
from .patience import states_patience

if TYPE_CHECKING:
    from ..transports.http import HttpResponse, HttpTransport
    from ..transports.shared_memory import SharedMemoryTransport

JSON_HEADERS = {"Content-Type": "application/json"}
NO_WAIT_HEADERS = {"Prefer": "wait=0"}  # Do not wait for unresponsive nodes (RFC 7240, section 4.3).
_ACCEPT_PAYLOAD = {"Accept": MediaType.PAYLOAD + VERSION_2}
_RESPONSE_BYTES_MAX = 2 * payloads.PAYLOAD_BYTES_MAX
# A node has this share of the client's timeout for a batch, so that it can still send the hits that it has.
_BATCH_TIMEOUT_SHARE = 0.9
_SETTLED = messages.NOWHERE, messages.UNANSWERED

_T = TypeVar("_T")

Exchange: TypeAlias = tuple[Message, Sequence[Buffer], Callable[[SocketTransport, SocketResponse | None], bool]]
"""A socket message, its blob and the handler of its response, which is None if the connection failed.

The handler returns whether the request is complete.
"""


class Request(ABC, Generic[_T]):
    """A single-use operation that accumulates its `result` as it passes through the transports.

    Every request supports HTTP. To use a faster transport, override `read_memory` or `socket_exchanges`. Neither does
    network I/O, so the same code serves the event loop and the threads that call `SyncClient`.
    """

    __slots__ = ("result",)
    result: _T
    budget_s: float | None = None
    """How long the node may take, if the caller would rather compute than wait. Shared memory does not count."""

    @property
    def knows_model_time(self) -> bool:
        """Whether `budget_s` comes from a measurement of the caller's model."""
        return False

    @property
    def means_default(self) -> bool:
        """Whether the request is for the default encoder. A put without an encoder is for unnamed features instead."""
        return False

    @property
    def encoder_options(self) -> RequestOptions | None:
        """The options that select the encoder, for a request that reads or stores features over the socket."""
        return None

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


class _Lookup(Request[_T]):
    """A request for the features of one encoder."""

    __slots__ = ("_options",)
    _options: RequestOptions

    @property
    def means_default(self) -> bool:
        return self._options.encoder is None

    @property
    def encoder_options(self) -> RequestOptions:
        return self._options


class GetRequest(_Lookup[Features | None]):
    """Looks up the features of one image. The result is None on a miss.

    With `no_wait`, the node does not wait for unresponsive peers, which suits a caller that can encode the image.
    `has_image` announces an upload after a miss. Only a node on this machine is told, because it then searches less.
    """

    __slots__ = ("_copy", "_digest", "_generation", "_has_image", "_model_ms", "_no_wait", "budget_s")

    def __init__(
        self,
        digest: Digest,
        options: RequestOptions,
        copy: bool = True,
        no_wait: bool = False,
        budget_s: float | None = None,
        model_ms: int = 0,
        has_image: bool = False,
    ) -> None:
        self._has_image = has_image
        self._model_ms = model_ms
        self._digest = digest_bytes(digest)
        self._options = options
        self._copy = copy
        self._no_wait = no_wait
        self.budget_s = budget_s
        self.result = None

    @property
    def knows_model_time(self) -> bool:
        return self._model_ms > 0

    @property
    def hits(self) -> dict[bytes, Features]:
        """The result in the form of a batch."""
        return {} if self.result is None else {self._digest: self.result}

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
        message = self._options.lookup_message(
            self._digest,
            self._searches_all_tiers,
            self._no_wait,
            timeout_s=self.budget_s,
            model_ms=self._model_ms,
            has_image=self._has_image and (transport.kind != "network" or is_own_url(transport.url)),
            upload=self._announce(transport.timeout_s) if self._has_image else None,
        )
        return ((message, (), self._handle_response),)

    def _announce(self, timeout_s: float) -> messages.AnnouncedUpload | None:
        """Return the upload that the node may refuse in advance, given the client's timeout."""
        return None

    @property
    def _searches_all_tiers(self) -> bool:
        """Whether the socket can settle a miss. Only HTTP follows links."""
        return self._options.reuse is None

    def _handle_response(self, transport: SocketTransport, response: SocketResponse | None) -> bool:
        """Decode a socket response into `result`, and return whether the request is complete."""
        if self.budget_s is not None:
            _record_latest(transport, response)
        if self._searches_all_tiers and _is_definite_miss(response):
            return True
        self.result = transport.decoder.decode(response, self._digest, self._options, copy=self._copy)
        if response is None or self.result is None:
            return False
        if isinstance(response[0], messages.Found):  # Other hits may come from a fallback encoder.
            transport.record_encoder(self._options, self.result, self._generation)
        return True

    async def send_http(self, http: HttpTransport) -> None:
        digest, options = self._digest, self._options
        headers = _ACCEPT_PAYLOAD | options.headers() | _wait_headers(self._no_wait, self.budget_s, self._model_ms)
        if self._has_image and all(map(is_own_url, http.nodes.urls[:1])):  # A search tries this machine first.
            headers[HAS_IMAGE_HEADER] = "true"
        if (upload := self._announce(http.timeout_s)) is not None:
            headers[IMAGE_BYTES_HEADER] = str(upload.nbytes)
            headers[PATIENCE_HEADER] = str(upload.patience_ms)
            headers[CALLER_HEADER] = upload.caller
        self.result = await http.request(
            "GET",
            features_path(digest),
            lambda response: responses.parse_linked_features(response, digest, options),
            query=_read_query(options),
            headers=headers,
            bytes_max=_RESPONSE_BYTES_MAX,
            identify=responses.identify_encoder,
        )


class LookupBeforeUpload(GetRequest):
    """Looks up an image of `nbytes` that the caller uploads after a miss.

    If the caller states its patience, this raises `Overloaded` instead of missing when the upload would be refused.
    """

    __slots__ = ("_caller", "_nbytes")

    def __init__(self, digest: bytes, options: RequestOptions, nbytes: int, caller: str) -> None:
        super().__init__(digest, options, no_wait=True, has_image=True)
        self._nbytes = nbytes
        self._caller = caller

    def _announce(self, timeout_s: float) -> messages.AnnouncedUpload | None:
        if not states_patience(timeout_s) or not 0 < self._nbytes <= messages.ANNOUNCED_BYTES_MAX:
            return None
        return messages.AnnouncedUpload(self._nbytes, to_timeout_ms(timeout_s), self._caller)

    def _handle_response(self, transport: SocketTransport, response: SocketResponse | None) -> bool:
        if response is not None and isinstance(response[0], messages.NotEncoded):
            error = error_from_message(response[0])
            if isinstance(error, EncoderOverloaded):
                retry_after_s = float(max(1, math.ceil(error.retry_after_s)))  # As in a Retry-After header.
                raise Overloaded(503, error.detail, retry_after_s, code=ProblemCode.ENCODER_OVERLOADED)
        return super()._handle_response(transport, response)

    async def send_http(self, http: HttpTransport) -> None:
        with _raising_overloaded():
            await super().send_http(http)


class SharedMemoryProbe(GetRequest):
    """Looks up an image only in shared memory, for when uploading it costs less than an extra round trip.

    It uses the socket just to resolve the encoder, without which shared memory cannot be searched.
    """

    __slots__ = ()

    def socket_exchanges(self, transport: SocketTransport) -> Iterable[Exchange]:
        memory = transport.memory
        if memory is None or memory.is_resolved(self._options):
            return ()
        self._generation = transport.generation
        return ((self._options.lookup_message(self._digest), (), self._handle_response),)

    async def send_http(self, http: HttpTransport) -> None:
        """Send nothing, which leaves the result a miss."""


class GetManyRequest(_Lookup[BatchResult[DigestT]]):
    """Looks up several images. Each transport sees only the digests that the previous ones missed.

    Unanswered digests raise `InconclusiveMiss` only if there is no hit at all.
    """

    __slots__ = (
        "_copy",
        "_digests",
        "_distinct_count",
        "_failure",
        "_keys",
        "_misses",
        "_model_ms",
        "budget_s",
        "hits",
    )

    def __init__(
        self,
        digests: Iterable[DigestT],
        options: RequestOptions,
        copy: bool = True,
        budget_s: float | None = None,
        model_ms: int = 0,
    ) -> None:
        self._model_ms = model_ms
        self.budget_s = budget_s
        self._keys: list[DigestT]  # The digests as the caller spelled them.
        self._keys, self._digests = parse_digests(digests)
        self._options = options
        self._copy = copy
        self.hits: BatchResult[Any] = BatchResult()  # The hits so far, by raw digest.
        self._misses: set[bytes] = set()  # The digests that the socket reported as missing or unanswered.
        self._failure: InconclusiveMiss | None = None
        self._distinct_count = 0  # Computed on demand, so that a batch of hits does not pay for it.

    @property
    def knows_model_time(self) -> bool:
        return self._model_ms > 0

    def estimate_read_bytes(self, memory: SharedMemoryTransport) -> int:
        return len(self._digests) * memory.estimate_bytes(self._options, copy=self._copy)

    def read_memory(self, memory: SharedMemoryTransport) -> bool:
        found: list[Any] = []
        if self._copy:
            for batch in batches(self._digests):
                found += memory.get_many(batch, self._options)
        else:
            found += (memory.view(digest, self._options) for digest in self._digests)
        if all(found):
            self.result = BatchResult(zip(self._keys, found, strict=True))
            if self.budget_s is not None:  # Such a caller passes raw digests.
                self.hits = self.result
            return True
        self.hits.update(compress(zip(self._digests, found, strict=True), found))
        return self._finish_if_complete()

    def socket_exchanges(self, transport: SocketTransport) -> Iterator[Exchange]:
        no_wait = self.budget_s is not None
        for batch in batches(self._missing_digests()):
            yield (
                self._options.batch_lookup_message(
                    batch, self._node_timeout_s(transport.timeout_s), no_wait, self._model_ms
                ),
                (),
                partial(self._handle_response, batch, transport.generation),
            )

    def _handle_response(
        self, batch: list[bytes], generation: int, transport: SocketTransport, response: SocketResponse | None
    ) -> bool:
        """Decode the socket response to `batch`, and return whether every digest has now been found."""
        if response is None or not isinstance(message := response[0], messages.Batch):
            return False
        if hits := transport.decoder.decode_batch(response, batch, self._options, copy=self._copy):
            if not message.places:  # Other hits may come from a fallback encoder.
                transport.record_encoder(self._options, next(iter(hits.values())), generation)
            self.hits.update(hits)
        if len(hits) < len(batch):
            _record_latest(transport, response)
            sizes = dict(zip(batch, message.sizes, strict=False))
            self._misses.update(digest for digest, size in sizes.items() if size in _SETTLED)
            self.hits.unanswered |= {digest for digest, size in sizes.items() if size == messages.UNANSWERED}
            if message.detail:
                self._failure = self._failure or InconclusiveMiss(message.detail)
        return self._finish_if_complete()

    def _node_timeout_s(self, timeout_s: float) -> float:
        """Return how long the node may search, given the client's timeout."""
        return min(self.budget_s or math.inf, _BATCH_TIMEOUT_SHARE * timeout_s)

    async def send_http(self, http: HttpTransport) -> None:
        missing = self._missing_digests()

        async def fetch(batch: list[bytes]) -> None:
            try:
                await self._fetch_batch(http, batch)
            except InconclusiveMiss as error:
                self._record_unanswered(batch, error)

        try:
            if self.budget_s is not None:
                await _gather(map(fetch, batches(missing)))
            else:
                for batch in batches(missing):
                    await fetch(batch)
        finally:
            self._build_result()  # A pipeline that fails open returns the hits so far.
        self._raise_if_inconclusive()

    def _record_unanswered(self, batch: list[bytes], error: InconclusiveMiss) -> None:
        self.hits.unanswered |= {digest for digest in batch if digest not in self.hits}
        self._failure = self._failure or error

    def _raise_if_inconclusive(self) -> None:
        if self._failure is not None and not self.hits:
            raise self._failure

    async def _fetch_batch(self, http: HttpTransport, batch: list[bytes]) -> None:
        """Fetch `batch` over HTTP and record its hits, splitting it in half whenever the response is too large."""
        options = self._options
        headers = {"Accept": BatchMediaType.PAYLOADS + VERSION_2, **JSON_HEADERS, **options.headers()}
        headers |= _wait_headers(self.budget_s is not None, self._node_timeout_s(http.timeout_s), self._model_ms)
        try:
            hits = await http.request(
                "POST",
                "/v1/features:batchGet",
                lambda response: responses.parse_batch(response, batch, options),
                query=_read_query(options),
                headers=headers,
                body=json.dumps({"digests": [digest.hex() for digest in batch]}).encode(),
                bytes_max=2 * BATCH_BYTES_MAX,
                is_quick=False,
                identify=responses.identify_encoder,
            )
        except Refused as error:
            if error.status == 404:  # No node knows the encoder.
                return
            if error.status != 413 or len(batch) == 1:
                raise
        else:
            self.hits.update(hits)
            self.hits.unanswered |= hits.unanswered
            return
        half = len(batch) // 2
        await self._fetch_batch(http, batch[:half])
        await self._fetch_batch(http, batch[half:])

    def _missing_digests(self) -> list[bytes]:
        """Return the distinct digests that are neither hits nor settled on the socket."""
        hits = self.hits
        return [digest for digest in dict.fromkeys(self._digests) if digest not in hits and digest not in self._misses]

    def _finish_if_complete(self) -> bool:
        """Set `result` and return True if every digest is a hit, a definite miss or reported as unanswered."""
        count = len(self.hits) + len(self._misses)
        if count < len(self._digests):
            self._distinct_count = self._distinct_count or len(set(self._digests))
            if count < self._distinct_count:
                return False
        self._build_result()
        self._raise_if_inconclusive()
        return True

    def _build_result(self) -> None:
        """Set `result` to the hits, keyed and ordered as the caller passed the digests."""
        hits: BatchResult[Any] = self.hits
        if [*hits] == self._keys:
            self.result = hits
            return
        if [*hits] == self._digests:
            self.result = BatchResult(zip(self._keys, hits.values(), strict=True))
            return
        digests = dict(zip(self._keys, self._digests, strict=True))
        self.result = BatchResult({key: hits[digest] for key, digest in digests.items() if digest in hits})
        if hits.unanswered:
            self.result.unanswered = frozenset(key for key, digest in digests.items() if digest in hits.unanswered)


class LocateRequest(_Lookup[FeatureLocation | None]):
    """Finds where the features of an image are stored, without transferring them. The result is None on a miss."""

    def __init__(self, digest: Digest, options: RequestOptions, *, no_wait: bool = False) -> None:
        self._digest = digest_bytes(digest)
        self._options = options
        self._no_wait = no_wait
        self.result = None

    def socket_exchanges(self, transport: SocketTransport) -> Iterable[Exchange]:
        message = self._options.lookup_message(self._digest, all_tiers=True, no_wait=self._no_wait, locate=True)
        return ((message, (), self._handle_response),)

    def _handle_response(self, _transport: SocketTransport, response: SocketResponse | None) -> bool:
        if response is not None and isinstance(place := response[0], messages.Located):
            self.result = FeatureLocation(place.source, place.node, place.encoder)
            return True
        return _is_definite_miss(response)

    async def send_http(self, http: HttpTransport) -> None:
        try:
            self.result = await self._locate(http, "HEAD")
        except Refused as error:
            if error.detail != NO_DETAILS:
                raise
            # A response to HEAD has no body, so only a GET can tell the user the cause and the remedy.
            self.result = await self._locate(http, "GET")

    async def _locate(self, http: HttpTransport, method: str) -> FeatureLocation | None:
        return await http.request(
            method,
            features_path(self._digest),
            responses.parse_location,
            query=self._options.query(),
            headers=self._options.headers() | _wait_headers(self._no_wait, None),
            identify=responses.identify_encoder,
        )


@dataclass
class EncodeRequest(Request[Features]):
    """Uploads an image file, which a node encodes unless it is cached. It has no default result: use `strict`."""

    digest: bytes
    image: bytes
    options: RequestOptions
    caller: str = ""

    async def send_http(self, http: HttpTransport) -> None:
        """Upload the image. A bulk request that gets no response is retried while its job makes progress."""
        if (window := self.options.window) is None:
            with _raising_overloaded():
                return await self._upload(http)
        while True:
            responses_before = window.responses
            try:
                return await self._upload(http)  # A repeat joins the lookup that is still running on the node.
            except NoNodeAnswers:
                if window.responses == responses_before:
                    raise

    async def _upload(self, http: HttpTransport) -> None:
        headers = {**_ACCEPT_PAYLOAD, "Content-Type": "application/octet-stream", **self.options.headers()}
        window, started_at = self.options.window, time.monotonic()
        if window is not None:
            headers[PRIORITY_HEADER], size_at_start = PRIORITY_BULK, window.size
        else:
            headers[CALLER_HEADER] = self.caller
        if states_patience(http.timeout_s):  # For a bulk image, this only extends the node's deadline.
            headers[PATIENCE_HEADER] = str(to_timeout_ms(http.timeout_s))

        def parse(response: HttpResponse) -> Features:
            features = responses.parse_features(response, self.digest, self.options)
            if window is not None:
                expected_s = (time.monotonic() - started_at) * window.size / size_at_start
                window.adapt(*responses.parse_window(response), expected_s / http.timeout_s)
            return features

        self.result = await http.request(
            "POST",
            "/v1/features",
            parse,
            query=self.options.query(),
            headers=headers,
            body=self.image,
            bytes_max=_RESPONSE_BYTES_MAX,
            is_quick=False,
            write_id=http.clock.new_request() if http.clock.is_set else 0,
            identify=responses.identify_encoder,
        )


@contextmanager
def _raising_overloaded() -> Iterator[None]:
    try:
        yield
    except Refused as error:
        if error.code != ProblemCode.ENCODER_OVERLOADED:
            raise
        raise Overloaded(error.status, error.detail, error.retry_after_s, code=error.code) from None


def _record_latest(transport: SocketTransport, response: SocketResponse | None) -> None:
    """Record the stamp that came with a miss, which the fill of that miss sends back."""
    if response is not None and (latest := getattr(response[0], "latest", 0)):
        transport.clock.latest = latest


def _is_definite_miss(response: SocketResponse | None) -> bool:
    """Return whether the response to a ClientLookup is a miss. Raises `InconclusiveMiss` if the node cannot tell."""
    message = response and response[0]
    if isinstance(message, messages.Inconclusive):
        raise InconclusiveMiss(message.detail)
    return isinstance(message, messages.Missing)


def _read_query(options: RequestOptions) -> dict[str, str]:
    return options.query() | ({} if options.reuse is None else {"reuse": f"{options.reuse:.9f}"})


def _wait_headers(no_wait: bool, timeout_s: float | None, model_ms: int = 0) -> dict[str, str]:
    """Return the headers that limit how long the node waits for others, and for the whole request."""
    timeout = {} if timeout_s is None else {TIMEOUT_HEADER: str(to_timeout_ms(timeout_s))}
    if model_ms:
        timeout[MODEL_TIME_HEADER] = str(model_ms)
    return NO_WAIT_HEADERS | timeout if no_wait else timeout


async def _gather(calls: Iterable[Awaitable[None]]) -> None:
    """Run `calls` concurrently until all have ended, and then raise the first error."""
    for error in await asyncio.gather(*calls, return_exceptions=True):
        if error is not None:
            raise error


def features_path(digest: bytes) -> str:
    """Return the URL path of an image's features."""
    return f"/v1/features/{digest.hex()}"
