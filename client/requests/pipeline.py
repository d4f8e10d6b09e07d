"""The request pipeline, which tries each transport in order of cost until the request is complete.

1. Shared memory: read the memory of the node on this machine, without a round trip.
2. Socket: send binary messages to the current node.
3. HTTP: reach any tier of any node, with failover.

The first two are optional and may fail at any time. A `Request` defines what an operation does on each transport; the
pipeline decides only the order and the thread.
"""

from __future__ import annotations

import asyncio
import math
import time
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from ...common.tasks import offload_if_large
from ...compat import aio
from ...protocol.notes import EMPTY_NOTE
from ..calls.execution import Executor, InlineExecutor, TimeSlice
from ..errors import NoNodeAnswers
from ..transports.http_resolver import declare_fallback
from ..transports.progress import NEVER, Expiry
from ..transports.watchdog import NodeHung
from .puts import PutRequest
from .requests import GetRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from ...protocol.features import Features
    from ...protocol.input_tensor import InputTensor
    from ...protocol.notes import Note
    from ..models import RequestOptions
    from ..transports.http import HttpTransport
    from ..transports.socket import SocketTransport
    from .requests import Request

_T = TypeVar("_T")

# A node responds when a request's budget ends. The response then has this long to begin.
RESPONSE_GRACE_S = 0.25
# One that has begun gets at least this much longer. Giving up closes the connection, so TCP would never gain speed.
ARRIVAL_MIN_S = 1.0


class RequestPipeline:
    """Runs requests over shared memory, the socket and HTTP, for both the sync and the async client.

    With `fail_open`, a request that reaches no node returns the result it has so far, such as a miss, instead of
    raising `NoNodeAnswers`. `has_fallback` means that the callers handle that error by computing the result. In both
    cases, a request waits no longer for a name server than for a silent node.
    """

    def __init__(self, http: HttpTransport, *, fail_open: bool = False, has_fallback: bool = False) -> None:
        self._http = http
        self._fail_open = fail_open
        self._has_fallback = has_fallback or fail_open
        self._time_slice = TimeSlice()

    async def run(self, request: Request[_T], *, strict: bool = False) -> _T:
        """Run `request` on the event loop and return its result. Large payloads are decoded in a worker thread.

        Raises:
            NoNodeAnswers: If no node responds, and either `strict` is set or the pipeline does not fail open.
            Refused: If a node rejects the request.
        """
        try:
            transport = self._socket_for(request)
            memory = None if transport is None else transport.memory
            if memory is None or not await offload_if_large(
                request.estimate_read_bytes(memory), request.read_memory, memory
            ):
                await self._until(_expiry(request), partial(self._send, request, transport))
        except NoNodeAnswers:
            if strict or not self._fail_open:
                raise
        if self._time_slice.count_call():
            await asyncio.sleep(0)
        return request.result

    def _socket_for(self, request: Request[Any]) -> SocketTransport | None:
        """Return the socket transport, unless `request` needs HTTP to name its encoder or weights to the node."""
        transport = self._http.current_node.socket
        if transport is None or transport.resolves_default:
            return transport
        return None if request.means_default else self._http.current_node.socket_for(request.encoder_options)

    async def _send(self, request: Request[Any], transport: SocketTransport | None) -> None:
        if transport is not None:
            self._http.current_node.refresh_if_due()
            try:
                for message, blob, handle in request.socket_exchanges(transport):
                    response = await transport.send(message, blob)
                    decoded_bytes = 0 if response is None else 4 * len(response[1])  # int8 becomes float32.
                    if await offload_if_large(decoded_bytes, handle, transport, response):
                        return
            except NodeHung:
                await self._send_elsewhere(request, transport)
                return
        await self._send_http(request)

    async def _send_http(self, request: Request[Any]) -> None:
        with declare_fallback(self._has_fallback):
            await request.send_http(self._http)

    async def _send_elsewhere(self, request: Request[Any], hung: SocketTransport) -> None:
        """Repeat `request` over HTTP, with the `hung` node as the last resort, since only its socket may have died."""
        self._http.record_hang(hung.url)
        await self._send_http(request)

    async def _until(self, expiry: Expiry, send: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Await `send()`. Once `expiry` has passed, cancel it and raise `NoNodeAnswers`."""
        if expiry is NEVER:
            return await send()
        loop = asyncio.get_running_loop()

        def check() -> None:
            transport = self._http.current_node.socket
            is_arriving = self._http.traffic.is_downloading or (transport is not None and transport.is_downloading)
            if not is_arriving:
                waiting.reschedule(0)
            elif expiry.while_arriving_at < math.inf:
                waiting.reschedule(loop.time() + expiry.while_arriving_at - time.monotonic())

        timer = loop.call_later(expiry.at - time.monotonic(), check)
        try:
            async with aio.timeout(None) as waiting:
                return await send()
        except TimeoutError:
            raise NoNodeAnswers("no node responded before the features could have been computed") from None
        finally:
            timer.cancel()

    def run_blocking(
        self, request: Request[_T], run_on_loop: Callable[[Coroutine[Any, Any, None]], None], strict: bool = False
    ) -> _T:
        """Run `request` on the calling thread, with the same result and errors as `run`.

        Only HTTP needs the event loop. `run_on_loop` must run a coroutine there and wait for its result.
        """
        try:
            if (transport := self._socket_for(request)) is not None:
                memory = transport.memory  # Read it once: another thread clears it when the node exits.
                if memory is not None and request.read_memory(memory):
                    return request.result
            expiry = _expiry(request)
            if transport is not None:
                self._http.current_node.refresh_if_due()
                try:
                    for message, blob, handle in request.socket_exchanges(transport):
                        if handle(transport, transport.send_blocking(message, blob, expiry)):
                            return request.result
                except NodeHung:
                    run_on_loop(self._until(expiry, partial(self._send_elsewhere, request, transport)))
                    return request.result
            run_on_loop(self._until(expiry, partial(self._send_http, request)))
        except NoNodeAnswers:
            if strict or not self._fail_open:
                raise
        return request.result

    async def run_with(self, executor: Executor, request: Request[_T], *, strict: bool = True) -> _T:
        """Run `request` on the thread that `executor` stands for."""
        if isinstance(executor, InlineExecutor):
            return self.run_blocking(request, executor.run_on_loop, strict)
        return await self.run(request, strict=strict)

    async def get(self, digest: bytes, options: RequestOptions, *, no_wait: bool = False) -> Features | None:
        """Run a `GetRequest` without failing open, and return the features or None on a miss."""
        return await self.run(GetRequest(digest, options, no_wait=no_wait), strict=True)

    async def put(
        self,
        digest: bytes,
        tensor: InputTensor,
        options: RequestOptions,
        *,
        note: Note = EMPTY_NOTE,
        fill: bool = False,
    ) -> None:
        """Run a `PutRequest` without failing open."""
        request = PutRequest(digest, tensor, options, note=note, fill=fill)
        await offload_if_large(request.input_bytes, request.prepare)
        await self.run(request, strict=True)


def _expiry(request: Request[Any]) -> Expiry:
    """Return when to stop waiting for a request that is sent now.

    The budget is half of the model's time, and a response that is arriving gets the other half too. Until the model
    has been timed, nothing suggests that it would be faster, so such a response may finish.
    """
    if request.budget_s is None:
        return NEVER
    expires_at = time.monotonic() + request.budget_s + RESPONSE_GRACE_S
    if not request.knows_model_time:
        return Expiry(expires_at)
    return Expiry(expires_at, expires_at + max(request.budget_s, ARRIVAL_MIN_S))
