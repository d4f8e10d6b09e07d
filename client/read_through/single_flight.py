"""Lets one caller compute each missing key while the others wait, within a process and across the cluster.

After a lookup, a caller passes its misses to `Flight.claim`. It computes and stores those that it gets, or waits if it
gets none, and then looks up the rest again. A caller never waits while it has something to compute, so overlapping
batches cannot deadlock. Results travel through the cache, so every caller gets its own copy.

Threads and tasks meet in a `FlightTable`. Processes and devices meet at the node (`node/api/binary/client_leases.py`).
"""

from __future__ import annotations

import concurrent.futures
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from ...protocol import messages
from ...protocol.errors import EdgeCacheError
from ...protocol.messages import CLAIM_KEYS_MAX, LEASE_FACTOR, ClaimOutcome
from ...protocol.namespaces import storage_digest
from ..calls.execution import wait_for_futures
from ..models import RequestOptions, to_timeout_ms
from ..requests.requests import Exchange, Request

if TYPE_CHECKING:
    from ..transports.http import HttpTransport
    from ..transports.payload_decoder import SocketResponse
    from ..transports.socket import SocketTransport
    from .lookup_budget import LookupBudget

# A call waits for others for as long as its own lease would last, plus this margin.
WAIT_MARGIN_S: Final = 0.1
# Before a model has been timed, its leases last as long as those of a node's untimed encoder.
FIRST_COMPUTE_S: Final = 1.0
FIRST_WAIT_S: Final = 2.0
# A first call is often slow, and threads that gave up on it would compete with it for the same processor.
FIRST_LOCAL_WAIT_S: Final = 5.0
# A lease would cost a faster model more than a duplicate computation does. This is per input.
LEASED_COMPUTE_MIN_S: Final = 0.002
# After this many claims, a call computes whatever it still lacks.
ROUNDS_MAX: Final = 8
# Further keys in one process are computed without coalescing.
FLIGHTS_MAX: Final = 65536
_CLAIM_BUDGET_S: Final = 0.25

Key: TypeAlias = tuple[Any, str | None, str | None]
"""A digest, an encoder and a version."""


class ClaimRequest(Request[list[ClaimOutcome]]):
    """Claims or releases leases. Without a socket, the caller computes everything."""

    def __init__(
        self,
        digests: Sequence[bytes],
        options: RequestOptions,
        compute_s: float,
        wait_s: float,
        release: bool = False,
        model_ms: int = 0,
    ) -> None:
        self.is_release = release
        self.is_answered = False
        self.budget_s = wait_s + _CLAIM_BUDGET_S
        self.result = [ClaimOutcome.COMPUTE] * len(digests)
        self._message = messages.ClientClaim(
            [storage_digest(digest, options.namespace) for digest in digests], options.encoder or "",
            options.version or "", to_timeout_ms(compute_s), to_timeout_ms(wait_s) if wait_s else 0, release, model_ms,
        )  # fmt: skip

    def socket_exchanges(self, transport: SocketTransport) -> Iterable[Exchange]:
        return ((self._message, (), self._handle_response),)

    def _handle_response(self, _transport: SocketTransport, response: SocketResponse | None) -> bool:
        claimed = response and response[0]
        if isinstance(claimed, messages.ClientClaimed) and len(claimed.outcomes) == len(self.result):
            self.result, self.is_answered = claimed.outcomes, True
        return True

    async def send_http(self, http: HttpTransport) -> None:
        """Send nothing, because HTTP has no leases."""


class FlightTable:
    """The keys that a client's threads and tasks are computing, each with a future that completes when it ends."""

    def __init__(self) -> None:
        self._flights: dict[Key, Future[None]] = {}
        self._lock = threading.Lock()

    def join(self, key: Key) -> tuple[Future[None], bool]:
        """Return the future of `key`, and whether the caller is the first and must `finish` it."""
        with self._lock:
            if (flight := self._flights.get(key)) is not None:
                return flight, False
            flight = Future()
            flight.set_running_or_notify_cancel()  # A waiter cannot cancel it.
            if len(self._flights) < FLIGHTS_MAX:
                self._flights[key] = flight
            return flight, True

    def finish(self, key: Key, flight: Future[None] | None = None) -> None:
        """Wake the callers that wait for `key`. With `flight`, do nothing if another has replaced it."""
        with self._lock:
            if (current := self._flights.get(key)) is None or flight not in (None, current):
                return
            del self._flights[key]
        current.set_result(None)


class FlightLink(NamedTuple):
    """What a flight needs from its client."""

    table: FlightTable
    is_queued: Callable[[Key], bool]
    """Tests whether a key is in the write-behind queue."""
    resolve: Callable[[str], RequestOptions]
    """Returns the options for a version of the flight's encoder."""
    send: Callable[[ClaimRequest], object]
    """Runs a request on the calling thread."""
    submit: Callable[[ClaimRequest], Future[Any]]
    """Starts a request on the client's event loop. Raises `RuntimeError` if the client is closed."""


class Flight:
    """The claims of one call. They are given as slots, which are pairs of a version and a digest.

    `close` may be called from another thread, as when an async call is canceled.
    """

    def __init__(
        self, link: FlightLink | None, compute_s: float | None, count: int, budget: LookupBudget | None = None
    ) -> None:
        """Begin a call that would need `compute_s`, if known, for `count` inputs. Without `link`, it claims nothing."""
        self._link = link
        self._budget = budget
        self._compute_s = compute_s
        self._uses_leases = compute_s is None or compute_s >= LEASED_COMPUTE_MIN_S * count
        self._rounds = 0
        self._waited_s = 0.0
        self._is_closed = False
        self._options: dict[str | None, RequestOptions] = {}
        self._held: dict[Key, Future[None]] = {}  # The keys that this call is the first in its process to want.
        self._leased: set[Key] = set()
        self._computed: set[Key] = set()
        self._reported_stored: set[Key] = set()
        self._busy_here: dict[Key, Future[None]] = {}
        self._busy_elsewhere: list[Key] = []

    def claim(self, slots: Sequence[tuple[str, bytes]]) -> list[int]:
        """Return the indexes of the `slots` that the caller must compute now. This does not wait for other callers.

        A repeated slot is left for the next round. If it is still missing then, its result cannot be stored.
        """
        if (link := self._link) is None or self._rounds >= ROUNDS_MAX:
            return list(range(len(slots)))
        self._rounds += 1
        try:
            keys = [self._build_key(link, *slot) for slot in slots]
        except EdgeCacheError:  # Storing reports the invalid name.
            return list(range(len(slots)))
        mine = self._claim_keys(link, dict.fromkeys(keys))
        if self._is_closed:
            self.release()
        indexes = []
        for index, key in enumerate(keys):
            if key in mine:
                indexes.append(index)
                if key not in self._computed:
                    self._computed.add(key)
                    mine.remove(key)
        return indexes

    def complete(
        self,
        version: str,
        digests: Iterable[bytes],
        compute: Callable[[list[bytes]], object],
        find: Callable[[list[bytes]], Collection[bytes]],
    ) -> None:
        """Pass each of the missing `digests` to `compute`, which stores it, unless `find` gets another's result."""
        missing = list(dict.fromkeys(digests))
        while missing:
            if mine := dict.fromkeys(missing[index] for index in self.claim([(version, each) for each in missing])):
                compute(list(mine))
                self.release()
            else:
                self.wait()
            if missing := [digest for digest in missing if digest not in mine]:
                found = find(missing)
                missing = [digest for digest in missing if digest not in found]

    def wait(self) -> None:
        """Block until the slots that the last `claim` withheld are worth another lookup."""
        started = time.monotonic()
        futures, timeout_s = self._begin_wait()
        concurrent.futures.wait(futures, timeout_s)
        self._waited_s += time.monotonic() - started

    async def wait_async(self) -> None:
        """Do what `wait` does without occupying a thread, which the caller that computes may need."""
        started = time.monotonic()
        await wait_for_futures(*self._begin_wait())
        self._waited_s += time.monotonic() - started

    def release(self) -> None:
        """Let other callers proceed with every claimed slot. Call it after storing the results, or failing to."""
        if (link := self._link) is None or not self._held:
            return
        held, leased, self._held, self._leased = self._held, self._leased, {}, set()

        def finish(_: object = None) -> None:
            for key, flight in held.copy().items():
                link.table.finish(key, flight)

        unstored = [key for key in [*leased] if key in held and not held[key].done()]
        if unstored and (releases := self._submit(link, unstored, release=True)):
            releases[-1].add_done_callback(finish)  # The release must not end the lease of this process's next caller.
        else:
            finish()

    def close(self) -> None:
        """End the call, releasing its claims and any that are still being made."""
        self._is_closed = True
        self.release()

    def _build_key(self, link: FlightLink, version: str, digest: bytes) -> Key:
        if (options := self._options.get(version)) is None:
            options = self._options[version] = link.resolve(version)
            self._options[options.version] = options
        return digest, options.encoder, options.version

    def _claim_keys(self, link: FlightLink, keys: Collection[Key]) -> set[Key]:
        """Claim the distinct `keys` in this process and then at the node, and return those to compute."""
        for key in [*self._held]:
            if key not in keys and (found := self._held.pop(key, None)) is not None:
                link.table.finish(key, found)
        if self._remaining_s(is_local=True) <= 0:
            for key, flight in self._busy_here.items():  # Later calls must not wait for a hung one too.
                link.table.finish(key, flight)
        self._busy_here, self._busy_elsewhere = {}, []
        for key in keys:
            if key not in self._held:
                flight, is_first = link.table.join(key)
                (self._held if is_first else self._busy_here)[key] = flight
        outcomes = {key: ClaimOutcome.STORED if link.is_queued(key) else ClaimOutcome.COMPUTE for key in [*self._held]}
        if self._uses_leases and self._remaining_s(is_local=False) > 0:
            wanted = [key for key, outcome in outcomes.items() if outcome is ClaimOutcome.COMPUTE]
            for group, request in self._build_requests(wanted[:CLAIM_KEYS_MAX]):
                started = time.monotonic()
                with suppress(EdgeCacheError, RuntimeError):  # The node hangs, or the client is closed.
                    link.send(request)
                if self._budget is not None:
                    self._budget.record_wait(time.monotonic() - started)
                outcomes.update(zip(group, request.result, strict=True))
                self._leased.update(group if request.is_answered else ())
        self._busy_elsewhere = [key for key, outcome in outcomes.items() if outcome is ClaimOutcome.BUSY]
        stored = {key for key, outcome in outcomes.items() if outcome is ClaimOutcome.STORED}
        # A stored entry that the caller's lookup has rejected, perhaps for its fidelity, must be computed.
        mine = {key for key, outcome in outcomes.items() if outcome is ClaimOutcome.COMPUTE}
        mine |= stored & self._reported_stored
        self._reported_stored |= stored
        self._leased -= stored
        return mine | self._busy_here.keys() if self._remaining_s(is_local=True) <= 0 else mine

    def _begin_wait(self) -> tuple[list[Future[Any]], float]:
        """Return what to wait for and how long. A call that holds keys in this process waits only for the node."""
        if self._link is not None and self._busy_elsewhere and (wait_s := self._remaining_s(is_local=False)) > 0:
            return self._submit(self._link, self._busy_elsewhere, wait_s=wait_s), wait_s + WAIT_MARGIN_S
        return [] if self._held else list(self._busy_here.values()), max(self._remaining_s(is_local=True), 0.0)

    def _remaining_s(self, *, is_local: bool) -> float:
        if self._compute_s is None:
            return (FIRST_LOCAL_WAIT_S if is_local else FIRST_WAIT_S) - self._waited_s
        return LEASE_FACTOR * self._compute_s + WAIT_MARGIN_S - self._waited_s

    def _build_requests(
        self, keys: Iterable[Key], *, wait_s: float = 0.0, release: bool = False
    ) -> list[tuple[list[Key], ClaimRequest]]:
        groups: defaultdict[str | None, list[Key]] = defaultdict(list)
        for key in keys:
            groups[key[2]].append(key)
        model_ms = 0 if self._budget is None or wait_s else self._budget.model_ms
        build = partial(
            ClaimRequest,
            compute_s=self._compute_s or FIRST_COMPUTE_S,
            wait_s=wait_s,
            release=release,
            model_ms=model_ms,
        )
        return [
            (group[:CLAIM_KEYS_MAX], build([key[0] for key in group[:CLAIM_KEYS_MAX]], self._options[version]))
            for version, group in groups.items()
        ]

    def _submit(
        self, link: FlightLink, keys: Iterable[Key], *, wait_s: float = 0.0, release: bool = False
    ) -> list[Future[Any]]:
        with suppress(RuntimeError):  # The client is closed.
            return [link.submit(request) for _, request in self._build_requests(keys, wait_s=wait_s, release=release)]
        return []


NO_FLIGHT: Final = Flight(None, None, 0)
"""Leaves every slot to its caller."""
