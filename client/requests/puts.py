"""The requests that store features, singly or in batches."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING

from ...common.escaping import escape_controls
from ...protocol import messages
from ...protocol import payload as payloads
from ...protocol.api import Stored
from ...protocol.errors import InvalidValue
from ...protocol.http import (
    BATCH_HEAD_LENGTH,
    FILL_HEADER,
    REPLICATE_LATER_HEADER,
    SINCE_HEADER,
    UNBOUND,
    UNBOUND_BATCH,
    UNBOUND_KEY,
    UNBOUND_SEARCHABLE_KEY,
)
from ...protocol.names import is_name
from ...protocol.namespaces import storage_digest
from ..calls.arguments import Digest, digest_bytes
from ..errors import Refused
from ..models import RequestOptions
from ..transports.payload_decoder import SocketResponse
from ..transports.socket import SocketTransport
from . import responses
from .requests import NO_WAIT_HEADERS, Exchange, Request, features_path

if TYPE_CHECKING:
    from ...protocol.fences import Fence
    from ...protocol.input_tensor import InputTensor
    from ...protocol.notes import Note
    from ..calls.options import WarningLog
    from ..transports.http import HttpTransport

FILL_HEADERS = {FILL_HEADER: "true"}
HTTP_PUTS_MAX = 32  # Concurrent requests of a batch that must be sent entry by entry.


@dataclass
class PutRequest(Request[Stored]):
    """Stores the features of one image. Call `prepare` before running it. See `Client.put` for the flags."""

    digest: Digest
    tensor: InputTensor
    options: RequestOptions
    _: KW_ONLY
    note: Note
    durable: bool = False
    exact: bool = False
    min_fidelity: float | None = None
    """The fidelity at which to store `tensor`, if the caller has chosen one."""
    fill: bool = False
    deferred: bool = False
    since: int | None = None
    """For a fill, the stamp that came with its miss. The node drops the fill if the key has been written since."""
    no_wait: bool = False
    """Whether the node responds to a fill before slow replicas have."""
    replicates_later: bool = False
    """Whether the node responds to a fill before any replica has."""
    fidelity: float = 1.0
    """The fidelity of `tensor` itself, which is below 1 if it was read from the cache in a lossy format."""
    is_of_pixels: bool = False
    """Whether `digest` is that of decoded pixels."""
    warnings: WarningLog | None = None
    """Where to log a warning in the node's response."""
    on_error: Callable[[Exception], object] = bool
    """Receives the failure of a fill, which the read-through cache does not raise."""

    def __post_init__(self) -> None:
        self._digest = digest_bytes(self.digest)
        self.input_bytes = self.tensor.values.nbytes
        self.result = Stored(copies=0)
        self.write_id = 0
        """The ID that all attempts share, which the first one assigns."""
        self.is_overtaken = False
        self._is_prepared = False

    @property
    def encoder_options(self) -> RequestOptions:
        return self.options

    def prepare(self) -> None:
        """Quantize the features into `body`, once. Raises `InvalidValue` if they cannot be stored."""
        if self._is_prepared:
            return
        is_named, namespace = isinstance(self.digest, str) and is_name(self.digest), self.options.namespace
        if self.deferred and (is_named or not self.fill):
            raise InvalidValue("deferred=True: expected fill=True and a digest, not a name")
        key = UNBOUND_KEY if is_named or namespace is not None else UNBOUND_SEARCHABLE_KEY
        payload = payloads.encode_supplied(
            self.tensor, key, min_fidelity=self.min_fidelity, exact=self.exact, note=self.note
        )
        if self.fidelity < 1.0:
            payload = payload.with_fidelity(payloads.combine_fidelities(self.fidelity, payload.fidelity))
        if self.is_of_pixels:
            payload = payload.as_of_pixels()
        self.body = payload.data
        is_fill = bool(self.fill) and not is_named
        self.item = messages.PutItem(
            storage_digest(self._digest, namespace), len(self.body), is_fill, self.since if is_fill else None
        )
        self._is_prepared = True

    def socket_exchanges(self, transport: SocketTransport) -> Iterable[Exchange]:
        return _build_exchanges(
            (self,), transport, lambda _, response: _record_response((self,), response and response[0])
        )

    async def send_http(self, http: HttpTransport) -> None:
        fill = {FILL_HEADER: "deferred"} if self.deferred else FILL_HEADERS if self.item.fill else {}
        if self.item.since is not None:
            fill = fill | {SINCE_HEADER: str(self.item.since)}
        wait = NO_WAIT_HEADERS if self.no_wait else {}
        if self.replicates_later:
            wait = wait | {REPLICATE_LATER_HEADER: "true"}
        headers = {"Content-Type": UNBOUND} | fill | wait | self.options.headers()
        query = self.options.query() | ({"durable": "true"} if self.durable else {})
        path = features_path(self._digest)
        self.write_id = self.write_id or http.clock.new_request()
        self.complete(
            await http.request(
                "PUT",
                path,
                responses.parse_stored,
                query=query,
                headers=headers,
                body=self.body,
                write_id=self.write_id,
                is_put=True,
            )
        )

    def complete(self, result: Stored) -> None:
        """Set `result` and log its warning."""
        self.result = result
        if self.result.warning and self.warnings is not None:
            self.warnings.warn_once(f"put as {self.options.encoder}", escape_controls(self.result.warning))


class PutBatch(Request[list[int | Exception]]):
    """Stores prepared puts in one round trip. The result has the copy count or the error of each."""

    def __init__(self) -> None:
        self.requests: list[PutRequest] = []
        self.result = []
        self._digests: set[bytes] = set()
        self._nbytes = 0

    @property
    def encoder_options(self) -> RequestOptions | None:
        return self.requests[0].options if self.requests else None

    def accepts(self, request: PutRequest) -> bool:
        """Return whether `request` fits. A batch has one stamp, so a repeated digest does not."""
        return not self.requests or (
            len(self.requests) < messages.PUT_ITEMS_MAX
            and self._nbytes + request.item.size <= messages.PUT_BYTES_MAX
            and (request.options is self.requests[0].options or request.options == self.requests[0].options)
            and request.item.digest not in self._digests
        )

    def add(self, request: PutRequest) -> None:
        self.requests.append(request)
        self.result.append(0)
        self._digests.add(request.item.digest)
        self._nbytes += request.item.size

    def socket_exchanges(self, transport: SocketTransport) -> Iterable[Exchange]:
        return _build_exchanges(self.requests, transport, self._handle_response) if self.requests else ()

    def _handle_response(self, _transport: SocketTransport, response: SocketResponse | None) -> bool:
        self._record(self.requests, response and response[0])
        return not self._find_unsent()

    def _record(self, part: Sequence[PutRequest], response: messages.Message | None) -> None:
        _record_response(part, response)
        self.result = [
            result or request.result.copies for result, request in zip(self.result, self.requests, strict=True)
        ]

    def _find_unsent(self) -> list[int]:
        results = enumerate(self.result)
        return [index for index, result in results if result == 0 and not self.requests[index].is_overtaken]

    async def send_http(self, http: HttpTransport) -> None:
        """Send the unsent puts together, and then each that failed by itself, which reports its error."""
        if len(unsent := self._find_unsent()) > 1:
            with suppress(Refused):
                await self._send_together(http, [self.requests[index] for index in unsent])
        unsent = self._find_unsent()
        for start in range(0, len(unsent), HTTP_PUTS_MAX):
            await self._send_each(http, unsent[start : start + HTTP_PUTS_MAX])

    async def _send_together(self, http: HttpTransport, requests: Sequence[PutRequest]) -> None:
        first = requests[0]
        write_id = first.write_id or http.clock.new_request()
        for request in requests:
            request.write_id = request.write_id or write_id
        requests = [request for request in requests if request.write_id == write_id]
        head = messages.encode(_build_message(requests, None))
        names = {
            "encoder": first.options.encoder,
            "version": first.options.version,
            "durable": first.durable and "true",
        }
        stored = await http.request(
            "POST",
            "/v1/features:batchPut",
            responses.parse_stored_batch,
            query={name: value for name, value in names.items() if value},
            headers={"Content-Type": UNBOUND_BATCH},
            body=b"".join([BATCH_HEAD_LENGTH.pack(len(head)), head, *(request.body for request in requests)]),
            write_id=write_id,
            is_put=True,
        )
        self._record(requests, stored)

    async def _send_each(self, http: HttpTransport, unsent: Sequence[int]) -> None:
        """Send the requests at the indexes `unsent` concurrently."""
        errors = await asyncio.gather(
            *(self.requests[index].send_http(http) for index in unsent), return_exceptions=True
        )
        for index, error in zip(unsent, errors, strict=True):
            self.result[index] = (
                error if isinstance(error, Refused | InvalidValue) else self.requests[index].result.copies
            )
        for error in errors:
            if error is not None and not isinstance(error, Refused | InvalidValue):
                raise error


def _build_exchanges(
    requests: Sequence[PutRequest],
    transport: SocketTransport,
    handle: Callable[[SocketTransport, SocketResponse | None], bool],
) -> Iterable[Exchange]:
    """Return the exchange that stores `requests`, which share their options and flags, or none if they need HTTP."""
    first = requests[0]
    if first.durable or first.item.size > messages.PUT_BYTES_MAX or transport.clock.wait_s(time.monotonic()):
        return ()
    write_id = transport.clock.new_request()
    for request in requests:
        request.write_id = write_id
    fence = transport.clock.fence(write_id, time.monotonic())
    return ((_build_message(requests, fence), [request.body for request in requests], handle),)


def _build_message(requests: Sequence[PutRequest], fence: Fence | None) -> messages.ClientPut:
    first, items = requests[0], [request.item for request in requests]
    encoder, version = first.options.encoder or "", first.options.version or ""
    return messages.ClientPut(
        items, encoder, version, bool(first.deferred), first.no_wait, fence, first.replicates_later
    )


def _record_response(requests: Sequence[PutRequest], stored: messages.Message | None) -> bool:
    """Set the result of each request from the response `stored`, and return whether none must be repeated."""
    if not isinstance(stored, messages.ClientStored) or len(stored.copies) != len(requests):
        return False
    results = {
        copies: Stored(copies=copies, version=stored.version, warning=stored.warning) for copies in set(stored.copies)
    }
    for request, copies in zip(requests, stored.copies, strict=True):
        request.complete(results[copies])
    for index in stored.overtaken:
        if 0 <= index < len(requests):
            requests[index].is_overtaken = True
    return all(stored.copies) or all(request.result.copies or request.is_overtaken for request in requests)
