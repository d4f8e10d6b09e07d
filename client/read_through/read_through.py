"""The read-through cache behind `encode=`, `encode_many`, `cached` and the engine integrations.

1. `find` reads shared memory on the caller's thread, and looks up the rest in one batch within a time budget.
2. The caller computes whatever is missing. `cached` first claims it, so that no one else does (`single_flight.py`).
3. `store` sends the results in one batch, in the background if possible. A result whose key has been written
   since step 1 is dropped.

These callers can always compute, so no failure of the cluster is an error: an unanswered key is a miss.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from ...common import private_node
from ...common.tasks import TaskSet
from ...protocol import payload as payloads
from ...protocol.errors import EdgeCacheError, InvalidValue
from ...protocol.features import Features, Source
from ...protocol.monitoring import read_compute_s
from ..calls.execution import InlineExecutor, run_inline
from ..errors import InconclusiveMiss, NoNodeAnswers, Refused
from ..requests import bulk, responses
from ..requests.requests import GetManyRequest, GetRequest
from ..transports import autostart
from ..transports.http_resolver import declare_fallback
from .lookup_budget import FETCH_TIMEOUT_MIN_S, LookupBudget
from .lookup_budget import AdaptiveTimeout as AdaptiveTimeout  # Pickled models refer to it here.
from .private_notices import PrivateNotices
from .single_flight import FlightTable, Key
from .write_behind import WriteBehind

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from ..calls.execution import Executor
    from ..models import RequestOptions
    from ..requests.pipeline import RequestPipeline
    from ..requests.puts import PutBatch, PutRequest
    from ..transports.http import HttpTransport
    from ..transports.shared_memory import SharedMemoryTransport

# How long a call waits to learn whether a node that has failed is back. A local one responds in a few milliseconds.
PROBE_WAIT_S: Final = 0.05
# At least half of this many misses are remembered. The fill of an older one loses to any write to its key.
MISSES_MAX: Final = 4096


class ReadThroughCache:
    """Finds and stores features for callers that can compute them. It is safe to use from several threads."""

    def __init__(self, pipeline: RequestPipeline, http: HttpTransport) -> None:
        self.is_responsive: bool | None = None
        """Whether a node responded to the latest request, or None before the first."""
        self.failure: Exception | None = None
        """Why no node responded."""
        self.write_behind: WriteBehind | None = None
        self.flights = FlightTable()
        self.notices = PrivateNotices(http)
        self._pipeline = pipeline
        self._http = http
        self._probes: TaskSet[None] = TaskSet()
        self._autostart = autostart.Autostart()
        self._is_pinned_to_private_node = http.nodes.urls == (private_node.URL,)
        self._has_prepared_private_node = False
        self._has_evicted = False
        self._missed_at: dict[tuple[bytes, str | None], int] = {}  # The stamp of each miss, by digest and encoder.

    @property
    def is_available(self) -> bool:
        """Whether a lookup can have hits without a probe."""
        return bool(self.is_responsive) or self._get_live_memory() is not None

    def enable_write_behind(self, executor: InlineExecutor) -> WriteBehind:
        """Let `store` return before its fills are sent, which `executor` then does on another thread."""
        self.write_behind = WriteBehind(lambda fills: run_inline(self._send(fills, executor)))
        return self.write_behind

    async def find_in_memory(
        self, digest: bytes, options: RequestOptions, executor: Executor, *, copy: bool = True
    ) -> Features | None:
        """Return a hit in shared memory. A single lookup tries this first, to skip the setup of `find`."""
        if (transport := self._http.current_node.socket_for(options)) is None or (memory := transport.memory) is None:
            return None
        read = memory.get if copy else memory.view
        return await executor.compute(memory.estimate_bytes(options, copy=copy), read, digest, options)

    async def find(
        self,
        digests: Sequence[bytes],
        options: RequestOptions,
        budget: LookupBudget,
        executor: Executor,
        *,
        copy: bool = True,
    ) -> dict[bytes, Features]:
        """Return the features of the distinct `digests` that arrive within `budget`, and charge it the wait.

        Until the model has been timed, the budget is only a guess. A fetch that it has cut short then continues for as
        long as the entries arrive faster than they were computed.
        """
        found = self._find_pending(digests, options)
        if self.is_responsive is False and (memory := self._get_live_memory(options)) is not None:
            found |= {digest: hit for digest in digests if digest not in found and (hit := memory.get(digest, options))}
        digests = [digest for digest in digests if digest not in found] if found else digests
        if not digests or (self.is_responsive is False and not await executor.wait(self.probe())):
            self._record_misses(digests, options)
            return found
        while digests:
            started = time.monotonic()
            hits, is_cut_short = await self._fetch(digests, options, budget, executor, copy=copy)
            waited_s = time.monotonic() - started
            budget.record_wait(waited_s)
            found |= hits
            digests = [digest for digest in digests if digest not in hits]
            if not is_cut_short or budget.model_ms or _sum_compute_s(hits.values()) <= waited_s:
                break
        self._record_misses(digests, options)
        return found

    async def _fetch(
        self, digests: Sequence[bytes], options: RequestOptions, budget: LookupBudget, executor: Executor, *, copy: bool
    ) -> tuple[dict[bytes, Features], bool]:
        """Make one request. Return its hits, and whether the node has left other digests unanswered."""
        budget_s = max(1, budget.timeout_s // FETCH_TIMEOUT_MIN_S) * FETCH_TIMEOUT_MIN_S
        request: GetRequest | GetManyRequest[bytes] = (
            GetRequest(digests[0], options, copy, no_wait=True, budget_s=budget_s, model_ms=budget.model_ms)
            if len(digests) == 1
            else GetManyRequest(digests, options, copy, budget_s=budget_s, model_ms=budget.model_ms)
        )
        try:
            with suppress(InconclusiveMiss, Refused):  # The node itself has responded.
                await self._pipeline.run_with(executor, request)  # type: ignore[misc]
            self.is_responsive = True
            self.notices.record_node()
        except NoNodeAnswers as error:
            self.is_responsive, self.failure = False, error
        return request.hits, isinstance(request, GetManyRequest) and bool(request.hits.unanswered)

    def stamp_of_miss(self, digest: bytes, options: RequestOptions) -> int:
        """Return the `since` for the fill of `digest`, so that it cannot undo a delete made during its computation."""
        return self._missed_at.get((digest, options.encoder), 0 if self._has_evicted else self._http.clock.latest)

    def _record_misses(self, digests: Sequence[bytes], options: RequestOptions) -> None:
        if len(self._missed_at) > MISSES_MAX:
            self._has_evicted = True
            self._missed_at = dict(list(self._missed_at.copy().items())[-MISSES_MAX // 2 :])
        for digest in digests:
            self._missed_at.pop(key := (digest, options.encoder), None)
            self._missed_at[key] = self._http.clock.latest

    async def store(self, fills: Sequence[PutRequest], executor: Executor, *, defer: bool) -> None:
        """Store `fills`, which share their options. Each that fails is passed to its `on_error`.

        With `defer`, they are sent in the background if possible. Otherwise, as when the queue is full, this waits for
        the node. They are dropped only if no node is responding.
        """
        if not fills or (self.is_responsive is False and not await executor.wait(self.probe())):
            return
        queue = self.write_behind if defer and isinstance(executor, InlineExecutor) else None
        if queue is None or not queue.offer(fills):
            await self._send(fills, executor)
        for fill in fills:
            self.flights.finish((fill.digest, fill.options.encoder, fill.options.version))

    def is_queued(self, key: Key) -> bool:
        """Return whether a fill of `key` is waiting to be sent."""
        return self.write_behind is not None and key in self.write_behind.pending

    @property
    def has_failed_to_start_node(self) -> bool:
        """Whether the user has been told why the private node that this client needs does not start."""
        needs_private_node = self._http.nodes.urls in ((), (private_node.URL,))
        return needs_private_node and (self._autostart.has_warned or self._http.discovery.autostart.has_warned)

    async def probe(self) -> bool:
        """Return whether a node is responding. Only the first probe is awaited in full; later ones continue alone."""
        wait_s = PROBE_WAIT_S if self.start_probe() else 0.0
        await asyncio.wait(tuple(self._probes), timeout=None if self.is_responsive is None else wait_s)
        return bool(self.is_responsive)

    def start_probe(self) -> bool:
        """Start a probe on the running event loop, or return False if one is in flight."""
        if is_idle := not self._probes:
            self._probes.start(self._probe_once())
        return is_idle

    async def close(self) -> None:
        """Cancel the probe in flight."""
        await self._probes.close()

    async def _probe_once(self) -> None:
        await self._prepare_private_node()
        try:
            with declare_fallback():
                self.notices.record_start(await self._http.request("GET", "/v1/stats", responses.parse_stats))
            self.notices.record_node()
            await self._http.current_node.wait_for_socket(FETCH_TIMEOUT_MIN_S)  # The first call needs it for its lease.
            self.is_responsive = True
        except EdgeCacheError as error:
            self.is_responsive, self.failure = False, error

    async def _prepare_private_node(self) -> None:
        """Apply this program's disk budget to a running private node, or start one that the URL names.

        Without a URL, the transport's search starts the node if it finds no other.
        """
        urls = self._http.nodes.urls
        if not self._http.discovery.starts_private_node or urls not in ((), (private_node.URL,)):
            return
        is_first, self._has_prepared_private_node = not self._has_prepared_private_node, True
        is_stopped = self._is_pinned_to_private_node and not autostart.is_serving()
        if is_stopped or (is_first and autostart.wants_another_budget()):
            await self._autostart.start()

    def _get_live_memory(self, options: RequestOptions | None = None) -> SharedMemoryTransport | None:
        memory = None if (transport := self._http.current_node.socket_for(options)) is None else transport.memory
        return memory if memory is not None and memory.is_alive else None

    def _find_pending(self, digests: Sequence[bytes], options: RequestOptions) -> dict[bytes, Features]:
        """Return the features that are still in the queue, exactly as the node is going to store them."""
        found: dict[bytes, Features] = {}
        pending = {} if self.write_behind is None else self.write_behind.pending
        for digest in digests if pending else ():
            if fill := pending.get((digest, options.encoder, options.version)):
                with suppress(InvalidValue):
                    fill.prepare()
                    payload, key = payloads.parse(fill.body), options.declared_key(digest)
                    if payload.fidelity >= (options.min_fidelity or -1.0):
                        found[digest] = Features(payload, key, payload.fidelity, payload.codec.label, Source.MEMORY, "")
        return found

    async def _send(self, fills: Sequence[PutRequest], executor: Executor) -> None:
        """Send `fills` in batches."""

        async def send(batch: PutBatch) -> list[int | Exception]:
            return await self._pipeline.run_with(executor, batch)

        outcomes: Sequence[int | Exception]
        try:
            outcomes = await bulk.put_all(enumerate(fills), lambda _, fill: fill, send, executor, None)
        except NoNodeAnswers as error:
            self.is_responsive, self.failure = False, error
            outcomes = [fill.result.copies or error for fill in fills]
        for fill, outcome in zip(fills, outcomes, strict=True):
            if isinstance(outcome, Exception):
                fill.on_error(outcome)
        if self.is_responsive and self.notices.record_stores([fill.input_bytes for fill in fills]):
            await executor.wait(self.notices.check())


def _sum_compute_s(hits: Iterable[Features]) -> float:
    return sum(read_compute_s(hit.note) or 0.0 for hit in hits)
