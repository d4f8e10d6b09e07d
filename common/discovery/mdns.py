"""Announces this node and discovers others with multicast DNS.

mDNS is used only for first contact. A killed node stays announced for 19 minutes, and announcements are not
authenticated. An announcement therefore triggers a handshake and never adds a member directly. Liveness is tracked by
the membership protocol.

On each interface, the node does the following:

1. It announces itself immediately. It skips the usual second of probing for name conflicts, because its service name
   contains a random boot ID and the address.
2. It queries for other nodes, and zeroconf's browser repeats the query after 1, 5 and 14 seconds.
3. It queries again after 30 to 60 seconds, then doubles the interval up to an hour (`query_schedule.py`; RFC 6762,
   section 5.2). Queries use known-answer suppression. The node repeats its announcement only after a link change
   (`link_monitor.py`; sections 8.3 and 8.4). Healing a partition does not depend on mDNS: members probe dead peers for
   an hour, and then dial those in the address book.
4. It sends goodbye packets when it stops.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from zeroconf import (  # type: ignore[attr-defined]
    DNSOutgoing,
    DNSQuestion,
    DNSQuestionType,
    IPVersion,
    ServiceStateChange,
    Zeroconf,
    current_time_millis,
)
from zeroconf import Error as ZeroconfError
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from .interfaces import InterfaceAddress, announced, present_addresses
from .link_changes import LinkChanges
from .multicast import echo, keep_to
from .questions import FIRST_S, Questions
from .sightings import SIGHTINGS_MAX, Announcement, Claim, Ignored, Sighting, Sightings, read_claim

SERVICE_TYPE = "_edgecache._tcp.local."
_QUERY, _PTR, _IN = 0, 12, 1  # RFC 1035, 3.2 and 4.1.1

# Limits concurrent queries for the missing records of incomplete announcements. Real nodes send all in one packet.
RESOLVES_MAX = 16
RESOLVE_TIMEOUT_S = 3.0

INTERFACES_POLL_S = 3.0
FAILED_PAUSE_MAX_S = 60.0
STOP_TIMEOUT_S = 0.8
# `find_nodes` returns this long after the first response. The others arrive within 120 ms (RFC 6762, section 6).
SETTLE_S = 0.25


# The errors that the kernel, the network and zeroconf raise when mDNS is currently unavailable.
_REFUSALS = (OSError, ZeroconfError, TimeoutError)

_log = logging.getLogger(__name__)


class MdnsDiscovery:
    """Announces a node and browses for peers on every interface that it listens on, tracking interface changes."""

    def __init__(
        self,
        listen_host: str,
        rng: random.Random,
        *,
        present: Callable[[], list[InterfaceAddress]] = present_addresses,
        poll_s: float = INTERFACES_POLL_S,
        round_s: tuple[float, float] = FIRST_S,
    ) -> None:
        """Configure discovery.

        `initial_interval_s` is the range of delays for the first query after a network change.
        """
        self._listen_host = listen_host
        self._questions = Questions(rng, round_s)
        self._links = LinkChanges()
        self._present = present
        self._poll_s = poll_s
        self._presences: dict[InterfaceAddress, _Presence] = {}
        self._failing: dict[InterfaceAddress, _Failure] = {}
        self._sightings: Sightings | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def interfaces(self) -> list[InterfaceAddress]:
        """The addresses on which the node is currently announced."""
        return list(self._presences)

    @property
    def ignored(self) -> Counter[Ignored]:
        """The number of ignored announcements, by reason."""
        return self._sightings.ignored if self._sightings is not None else Counter()

    async def start(self, me: Announcement, found: Callable[[Sighting], None]) -> None:
        """Start announcing `me` and reporting peers to `on_discovered` in the background.

        If multicast, permission or a network is missing, the failure is logged and retried.
        """
        assert self._task is None, "started twice"
        self._sightings = Sightings(me)
        self._task = asyncio.create_task(self._run(me, self._sightings, found), name="mdns")
        self._task.add_done_callback(_say_if_failed)

    async def stop(self) -> None:
        """Stop browsing and withdraw the announcements, waiting up to `STOP_TIMEOUT_S`."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
        endpoints, self._presences = list(self._presences.values()), {}
        if endpoints:
            closing = [asyncio.create_task(endpoint.close()) for endpoint in endpoints]
            _, pending = await asyncio.wait(closing, timeout=STOP_TIMEOUT_S)
            for task in pending:
                task.cancel()

    async def _run(self, me: Announcement, sightings: Sightings, found: Callable[[Sighting], None]) -> None:
        """Poll for interface and link changes and send the scheduled queries, until canceled."""

        def on_record(record: Claim | Ignored) -> None:
            if (candidate := sightings.judge(record)) is not None:
                found(candidate)

        loop = asyncio.get_running_loop()
        self._questions.begin(loop.time())
        has_failed = False
        while True:
            try:
                await self._follow_interfaces(me, on_record)
                await self._follow_links()
                if self._questions.are_due(loop.time()):
                    # Flush the cache after a flood, or its records would crowd out real nodes in every round.
                    if overflowed := sightings.new_round():
                        self._questions.begin(loop.time())
                    for endpoint in self._presences.values():
                        endpoint.ask(overflowed)
                has_failed = False
            except Exception:
                if not has_failed:  # Log only the first of consecutive failures.
                    _log.exception("an mDNS round failed; retrying")
                has_failed = True
            await asyncio.sleep(self._poll_s)

    async def _follow_links(self) -> None:
        """Repeat the announcement on each link that has reconnected or resumed from suspend."""
        has_resumed = self._links.has_slept()
        interfaces = {local.interface for local in self._presences}
        changed = {interface for interface in interfaces if self._links.since(interface)}
        for local, endpoint in self._presences.items():
            if local.interface in changed or (has_resumed and not local.is_loopback):
                _log.info("%s may have joined a different network; repeating the mDNS announcement", local.interface)
                await endpoint.renew()
                self._questions.begin(asyncio.get_running_loop().time())

    async def _follow_interfaces(self, me: Announcement, hear: Callable[[Claim | Ignored], None]) -> None:
        """Open an mDNS endpoint on each new local address, and close the endpoints of removed addresses."""
        wanted = announced(self._listen_host, self._present())
        for local in [local for local in self._presences if local not in wanted]:
            _log.info("%s on %s was removed; withdrawing its mDNS announcement", local.address, local.interface)
            await self._presences[local].close()
            del self._presences[local]
        self._failing = {local: failure for local, failure in self._failing.items() if local in wanted}
        now = asyncio.get_running_loop().time()
        for local in wanted:
            failure = self._failing.get(local)
            if local in self._presences or (failure is not None and now < failure.again):
                continue
            endpoint = _Presence(local, hear)
            try:
                await endpoint.open(me)
            except _REFUSALS as error:
                await endpoint.close()
                self._fail(local, str(error) or type(error).__name__, now)
            except asyncio.CancelledError:
                await endpoint.close()
                raise
            else:
                self._presences[local] = endpoint
                self._questions.begin(now)
                self._failing.pop(local, None)
                await self._say_opened(local)

    async def _say_opened(self, where: InterfaceAddress) -> None:
        """Test whether multicast works on `local` and log the result."""
        # The endpoint stays open even if the test fails, because a firewall may allow the traffic later.
        if (reason := await echo(where)) is None:
            _log.info("announced by mDNS at %s on %s", where.address, where.interface)
        else:
            _log.warning(
                "mDNS traffic is blocked at %s on %s (%s); check that the firewall allows UDP port 5353",
                where.address,
                where.interface,
                reason,
            )

    def _fail(self, where: InterfaceAddress, why: str, now: float) -> None:
        """Record that mDNS could not be started on `local`, and schedule a retry with exponential backoff."""
        last = self._failing.get(where)
        backoff_s = self._poll_s if last is None else min(2 * last.pause_s, FAILED_PAUSE_MAX_S)
        self._failing[where] = _Failure(why, now + backoff_s, backoff_s)
        if last is None or last.why != why:  # Log only when the reason changes.
            _log.warning(
                "mDNS is unavailable at %s on %s (%s); using only seeds and saved peers there while retrying",
                where.address,
                where.interface,
                why,
            )


@dataclass(frozen=True, slots=True)
class _Failure:
    why: str
    again: float
    pause_s: float


async def hear_nodes(
    timeout_s: float, settle_s: float | None = None, present: Iterable[InterfaceAddress] | None = None
) -> list[Claim]:
    """Browse for nodes without announcing anything, and return their records in order of arrival.

    This listens on all interfaces, or on those in `available`, for `timeout_s`. If `settle_s` is given, it returns that
    long after the first record instead. The result is empty if mDNS is unavailable.
    """
    records: dict[Claim, None] = {}
    first = asyncio.Event()

    def on_record(record: Claim | Ignored) -> None:
        if isinstance(record, Claim) and len(records) < SIGHTINGS_MAX:
            records[record] = None
            first.set()

    addresses = announced("0.0.0.0", present_addresses() if present is None else present)
    endpoints = [_Presence(local, on_record) for local in addresses]
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for endpoint in endpoints:
                    with contextlib.suppress(*_REFUSALS):
                        await endpoint.open(None)
                if settle_s is not None:
                    await first.wait()
                await asyncio.sleep(timeout_s if settle_s is None else settle_s)
    finally:
        await asyncio.gather(*(endpoint.close() for endpoint in endpoints))
    return list(records)


async def find_nodes(timeout_s: float) -> list[tuple[str, str]]:
    """Return the name and HTTP URL of each node discovered by mDNS, without duplicates and with loopback nodes first.

    Returns 0.25 s after the first response, or returns an empty list after `timeout_s`.
    """
    records = [record for record in await hear_nodes(timeout_s, SETTLE_S) if record.http_port]
    records.sort(key=lambda record: (not record.heard_on.is_loopback, record.name, record.address))
    nearest: dict[str, Claim] = {}
    for record in records:
        nearest.setdefault(record.id, record)
    return [(record.name, f"http://{record.address[0]}:{record.http_port}") for record in nearest.values()]


class _Presence:
    """An mDNS responder and browser that is restricted to one local address and its interface."""

    def __init__(self, where: InterfaceAddress, hear: Callable[[Claim | Ignored], None]) -> None:
        self.where = where
        self._hear = hear
        self._mdns: AsyncZeroconf | None = None
        self._service: AsyncServiceInfo | None = None
        self._own: str | None = None
        self._announcing: asyncio.Future[None] | None = None
        self._browser: AsyncServiceBrowser | None = None
        self._resolving: dict[str, asyncio.Task[None]] = {}
        self._announced: dict[str, Claim | Ignored] = {}  # The record of each service, until it expires.

    async def open(self, me: Announcement | None) -> None:
        """Join the multicast group, announce `me` unless it is None, and start browsing.

        Raises one of `_MDNS_ERRORS` if mDNS is unavailable.
        """
        self._mdns = AsyncZeroconf(interfaces=[self.where.address], ip_version=IPVersion.V4Only)
        engine = self._mdns.zeroconf.engine
        await self._mdns.zeroconf.async_wait_for_start()
        if not engine.senders:
            raise OSError("could not open a multicast socket")
        for reader in engine.readers:
            keep_to(self.where.interface, reader.transport.get_extra_info("socket"))
        if me is not None:
            self._own = _label(me)
            self._service = _service(me, self.where.address)
            # `cooperating_responders` skips the second of conflict probing. The boot ID and address make the name
            # unique.
            registration = self._mdns.async_register_service(self._service, cooperating_responders=True)
            self._announcing = asyncio.ensure_future(await registration)
        self._browse(self._mdns.zeroconf)

    def ask(self, forget: bool) -> None:
        """Send one query for nodes and report the cached records again. With `flush_cache`, discard them instead."""
        assert self._mdns is not None
        mdns, now = self._mdns.zeroconf, current_time_millis()
        if forget:
            mdns.cache.async_remove_records(
                [r for name in mdns.cache.names() for r in mdns.cache.entries_with_name(name)]
            )
            self._announced.clear()
        query = DNSOutgoing(_QUERY)
        query.add_question(DNSQuestion(SERVICE_TYPE, _PTR, _IN))
        for known in mdns.cache.get_all_by_details(SERVICE_TYPE, _PTR, _IN):
            if not known.is_stale(now):
                query.add_answer_at_time(known, now)
        mdns.async_send(query)
        for record in list(self._announced.values()):
            self._hear(record)

    async def renew(self) -> None:
        """Repeat the announcement and restart the browser, which repeats its initial queries."""
        assert self._mdns is not None
        assert self._browser is not None
        if self._service is not None:
            self._announcing = asyncio.ensure_future(await self._mdns.async_update_service(self._service))
        await self._browser.async_cancel()
        self._browse(self._mdns.zeroconf)

    async def close(self) -> None:
        """Send three goodbye packets over 0.25 s and close the sockets. This method is idempotent."""
        for task in self._resolving.values():
            task.cancel()
        if self._announcing is not None:
            self._announcing.cancel()  # Otherwise announcements would continue after the goodbye.
        if self._browser is not None:
            await self._browser.async_cancel()
            self._browser = None
        if self._mdns is not None:
            with contextlib.suppress(*_REFUSALS):
                await self._mdns.async_close()
            self._mdns = None

    def _browse(self, mdns: Zeroconf) -> None:
        """Start browsing for edgecache services."""
        # Request multicast responses. A unicast response to port 5353 would reach only one of the nodes on this
        # machine.
        self._browser = AsyncServiceBrowser(
            mdns, SERVICE_TYPE, handlers=[self._changed], question_type=DNSQuestionType.QM
        )

    def _changed(self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
        """Report a service that the browser added or updated, first resolving its records if they are incomplete."""
        if state_change is ServiceStateChange.Removed:
            self._announced.pop(name, None)
            return  # The failure detector notices departures sooner than mDNS does.
        if self._own is not None and name.startswith(self._own):
            return
        try:
            service = AsyncServiceInfo(service_type, name)
        except ZeroconfError:
            self._hear(Ignored.MALFORMED)
            return
        if service.load_from_cache(zeroconf):
            self._read(service)
        elif name not in self._resolving:
            if len(self._resolving) >= RESOLVES_MAX:
                self._hear(Ignored.TOO_MANY)
                return
            task = asyncio.create_task(self._resolve(zeroconf, service))
            self._resolving[name] = task
            task.add_done_callback(lambda _: self._resolving.pop(name))

    async def _resolve(self, zeroconf: Zeroconf, service: AsyncServiceInfo) -> None:
        """Query for the missing records of `service`, and report it if they arrive in time."""
        with contextlib.suppress(*_REFUSALS):
            if await service.async_request(zeroconf, RESOLVE_TIMEOUT_S * 1000):
                self._read(service)

    def _read(self, service: AsyncServiceInfo) -> None:
        """Parse and cache the records of `service`, and pass the result to `on_record`."""
        addresses = service.parsed_addresses(IPVersion.V4Only)
        record = read_claim(service.text, service.port, addresses, self.where)
        if len(self._announced) < SIGHTINGS_MAX:
            self._announced[service.name] = record
        self._hear(record)


def _label(me: Announcement) -> str:
    """Return the prefix that this boot's service names share on all interfaces."""
    return f"{me.id[:8]}-{me.boot}-"


def _service(me: Announcement, address: str) -> AsyncServiceInfo:
    """Build the DNS-SD records that announce `me` at `address`, under a name unique to the node, boot and address."""
    label = f"{_label(me)}{address.replace('.', '-')}"  # This uses at most 57 of a label's 63 bytes.
    values = {
        "id": me.id,
        "boot": me.boot,
        "cluster": me.cluster,
        "version": str(me.protocol_version),
        "http": str(me.http_port),
        "name": me.name,
    }
    return AsyncServiceInfo(
        SERVICE_TYPE,
        f"{label}.{SERVICE_TYPE}",
        port=me.peer_port,
        properties=values,
        server=f"{label}.local.",
        parsed_addresses=[address],
    )


def _say_if_failed(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("mDNS discovery stopped after an internal error", exc_info=error)
