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

from ...compat import aio
from ..tasks import Job, spawn
from .candidates import (
    CANDIDATES_MAX,
    Announcement,
    CandidateFilter,
    IgnoreReason,
    PeerCandidate,
    ServiceRecord,
    parse_service_record,
)
from .interfaces import InterfaceAddress, addresses_to_announce, list_interface_addresses
from .link_monitor import LinkMonitor
from .multicast import bind_to_interface, probe_multicast
from .query_schedule import INITIAL_INTERVAL_S, QuerySchedule

SERVICE_TYPE = "_edgecache._tcp.local."
_QUERY, _PTR, _IN = 0, 12, 1  # RFC 1035, 3.2 and 4.1.1
_SRV = 33  # RFC 2782

# Limits concurrent queries for the missing records of incomplete announcements. Real nodes send all in one packet.
RESOLVES_MAX = 16
RESOLVE_TIMEOUT_S = 3.0
# `find_running` asks the most recently discovered nodes. One that has just multicast its record waits for a second.
ASKED_NODES_MAX = 16
ANSWER_WAIT_S = 1.5

INTERFACES_POLL_S = 3.0
RETRY_BACKOFF_MAX_S = 60.0
STOP_TIMEOUT_S = 0.8


# The errors that the kernel, the network and zeroconf raise when mDNS is currently unavailable.
_MDNS_ERRORS = (OSError, ZeroconfError, *aio.TIMEOUT_ERRORS)

_log = logging.getLogger(__name__)


class MdnsDiscovery:
    """Announces a node and browses for peers on every interface that it listens on, tracking interface changes."""

    def __init__(
        self,
        listen_host: str,
        rng: random.Random,
        *,
        list_addresses: Callable[[], list[InterfaceAddress]] = list_interface_addresses,
        poll_s: float = INTERFACES_POLL_S,
        initial_interval_s: tuple[float, float] = INITIAL_INTERVAL_S,
    ) -> None:
        """Configure discovery.

        `initial_interval_s` is the range of delays for the first query after a network change.
        """
        self._listen_host = listen_host
        self._schedule = QuerySchedule(rng, initial_interval_s)
        self._links = LinkMonitor()
        self._list_addresses = list_addresses
        self._poll_s = poll_s
        self._endpoints: dict[InterfaceAddress, _MdnsEndpoint] = {}
        self._failures: dict[InterfaceAddress, _Failure] = {}
        self._candidates: CandidateFilter | None = None
        self._cluster = ""
        self._task: asyncio.Task[None] | None = None

    @property
    def interfaces(self) -> list[InterfaceAddress]:
        """The addresses on which the node is currently announced."""
        return list(self._endpoints)

    @property
    def ignored(self) -> Counter[IgnoreReason]:
        """The number of ignored announcements, by reason."""
        return self._candidates.ignored if self._candidates is not None else Counter()

    async def start(self, me: Announcement, on_discovered: Callable[[PeerCandidate], None]) -> None:
        """Start announcing `me` and reporting peers to `on_discovered` in the background.

        If multicast, permission or a network is missing, the failure is logged and retried.
        """
        assert self._task is None, "started twice"
        self._candidates = CandidateFilter(me)
        self._cluster = me.cluster
        self._task = spawn(self._run(me, self._candidates, on_discovered), is_permanent=True)

    async def find_running(self) -> list[PeerCandidate]:
        """Query the discovered nodes of this cluster again, and return those that answer."""
        answers = await asyncio.gather(*(each.find_running(self._cluster) for each in self._endpoints.values()))
        return [PeerCandidate(each.id, each.boot, each.name, each.address) for records in answers for each in records]

    async def stop(self) -> None:
        """Stop browsing and withdraw the announcements, waiting up to `STOP_TIMEOUT_S`."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
        endpoints, self._endpoints = list(self._endpoints.values()), {}
        if endpoints:
            closing = [spawn(endpoint.close()) for endpoint in endpoints]
            _, pending = await asyncio.wait(closing, timeout=STOP_TIMEOUT_S)
            for task in pending:
                task.cancel()

    async def _run(
        self, me: Announcement, candidates: CandidateFilter, on_discovered: Callable[[PeerCandidate], None]
    ) -> None:
        """Poll for interface and link changes and send the scheduled queries, until canceled."""

        def on_record(record: ServiceRecord | IgnoreReason) -> None:
            if (candidate := candidates.admit(record)) is not None:
                on_discovered(candidate)

        loop = asyncio.get_running_loop()
        self._schedule.reset(loop.time())
        job = Job("mDNS discovery", self._poll_s)
        while True:
            async with job:
                await self._update_endpoints(me, on_record)
                await self._handle_link_changes()
                if self._schedule.poll(loop.time()):
                    # Flush the cache after a flood, or its records would crowd out real nodes in every round.
                    if overflowed := candidates.start_round():
                        self._schedule.reset(loop.time())
                    for endpoint in self._endpoints.values():
                        endpoint.query(overflowed)
                await asyncio.sleep(self._poll_s)

    async def _handle_link_changes(self) -> None:
        """Repeat the announcement on each link that has reconnected or resumed from suspend."""
        has_resumed = self._links.poll_resumed()
        interfaces = {local.interface for local in self._endpoints}
        changed = {interface for interface in interfaces if self._links.poll_reconnected(interface)}
        for local, endpoint in self._endpoints.items():
            if local.interface in changed or (has_resumed and not local.is_loopback):
                _log.info("%s may have joined a different network; repeating the mDNS announcement", local.interface)
                await endpoint.renew()
                self._schedule.reset(asyncio.get_running_loop().time())

    async def _update_endpoints(
        self, me: Announcement, on_record: Callable[[ServiceRecord | IgnoreReason], None]
    ) -> None:
        """Open an mDNS endpoint on each new local address, and close the endpoints of removed addresses."""
        wanted = addresses_to_announce(self._listen_host, self._list_addresses())
        for local in [local for local in self._endpoints if local not in wanted]:
            _log.info("%s on %s was removed; withdrawing its mDNS announcement", local.address, local.interface)
            await self._endpoints[local].close()
            del self._endpoints[local]
        self._failures = {local: failure for local, failure in self._failures.items() if local in wanted}
        now = asyncio.get_running_loop().time()
        for local in wanted:
            failure = self._failures.get(local)
            if local in self._endpoints or (failure is not None and now < failure.retry_at):
                continue
            endpoint = _MdnsEndpoint(local, on_record)
            try:
                await endpoint.open(me)
            except _MDNS_ERRORS as error:
                await endpoint.close()
                self._record_failure(local, str(error) or type(error).__name__, now)
            except asyncio.CancelledError:
                await endpoint.close()
                raise
            else:
                self._endpoints[local] = endpoint
                self._schedule.reset(now)
                self._failures.pop(local, None)
                await self._log_multicast_status(local)

    async def _log_multicast_status(self, local: InterfaceAddress) -> None:
        """Test whether multicast works on `local` and log the result."""
        # The endpoint stays open even if the test fails, because a firewall may allow the traffic later.
        if (reason := await probe_multicast(local)) is None:
            _log.info("announced by mDNS at %s on %s", local.address, local.interface)
        else:
            _log.warning(
                "mDNS traffic is blocked at %s on %s (%s); check that the firewall allows UDP port 5353",
                local.address,
                local.interface,
                reason,
            )

    def _record_failure(self, local: InterfaceAddress, reason: str, now: float) -> None:
        """Record that mDNS could not be started on `local`, and schedule a retry with exponential backoff."""
        last = self._failures.get(local)
        backoff_s = self._poll_s if last is None else min(2 * last.backoff_s, RETRY_BACKOFF_MAX_S)
        self._failures[local] = _Failure(reason, now + backoff_s, backoff_s)
        if last is None or last.reason != reason:  # Log only when the reason changes.
            _log.warning(
                "mDNS is unavailable at %s on %s (%s); using only seeds and saved peers there while retrying",
                local.address,
                local.interface,
                reason,
            )


@dataclass(frozen=True, slots=True)
class _Failure:
    reason: str
    retry_at: float
    backoff_s: float


async def browse_nodes(timeout_s: float, available: Iterable[InterfaceAddress] | None = None) -> list[ServiceRecord]:
    """Browse for nodes without announcing anything, and return their records in order of arrival.

    This listens on all interfaces, or on those in `available`, for `timeout_s`. The result is empty if mDNS is
    unavailable.
    """
    records: dict[ServiceRecord, None] = {}

    def on_record(record: ServiceRecord | IgnoreReason) -> None:
        if isinstance(record, ServiceRecord) and len(records) < CANDIDATES_MAX:
            records[record] = None

    addresses = addresses_to_announce("0.0.0.0", list_interface_addresses() if available is None else available)
    endpoints = [_MdnsEndpoint(local, on_record) for local in addresses]
    deadline = asyncio.get_running_loop().time() + timeout_s
    try:
        with contextlib.suppress(TimeoutError):
            async with aio.timeout_at(deadline):
                for endpoint in endpoints:
                    with contextlib.suppress(*_MDNS_ERRORS):
                        await endpoint.open(None)
        await asyncio.sleep(deadline - asyncio.get_running_loop().time())
    finally:
        await asyncio.gather(*(endpoint.close() for endpoint in endpoints))
    return list(records)


class _MdnsEndpoint:
    """An mDNS responder and browser that is restricted to one local address and its interface."""

    def __init__(self, local: InterfaceAddress, on_record: Callable[[ServiceRecord | IgnoreReason], None]) -> None:
        self.local = local
        self._on_record = on_record
        self._mdns: AsyncZeroconf | None = None
        self._service: AsyncServiceInfo | None = None
        self._own_prefix: str | None = None
        self._announcing: asyncio.Future[None] | None = None
        self._browser: AsyncServiceBrowser | None = None
        self._resolving: dict[str, asyncio.Task[None]] = {}
        self._records: dict[str, ServiceRecord | IgnoreReason] = {}  # The record of each service, until it expires.

    async def open(self, me: Announcement | None) -> None:
        """Join the multicast group, announce `me` unless it is None, and start browsing.

        Raises one of `_MDNS_ERRORS` if mDNS is unavailable.
        """
        self._mdns = AsyncZeroconf(interfaces=[self.local.address], ip_version=IPVersion.V4Only)
        engine = self._mdns.zeroconf.engine
        await self._mdns.zeroconf.async_wait_for_start()
        if not engine.senders:
            raise OSError("could not open a multicast socket")
        for reader in engine.readers:
            bind_to_interface(self.local.interface, reader.transport.get_extra_info("socket"))
        if me is not None:
            self._own_prefix = _service_prefix(me)
            self._service = _build_service(me, self.local.address)
            # `cooperating_responders` skips the second of conflict probing. The boot ID and address make the name
            # unique.
            registration = self._mdns.async_register_service(self._service, cooperating_responders=True)
            self._announcing = spawn(await registration)
        self._browse(self._mdns.zeroconf)

    def query(self, flush_cache: bool) -> None:
        """Send one query for nodes and report the cached records again. With `flush_cache`, discard them instead."""
        assert self._mdns is not None
        mdns, now = self._mdns.zeroconf, current_time_millis()
        if flush_cache:
            mdns.cache.async_remove_records(
                [r for name in mdns.cache.names() for r in mdns.cache.entries_with_name(name)]
            )
            self._records.clear()
        query = DNSOutgoing(_QUERY)
        query.add_question(DNSQuestion(SERVICE_TYPE, _PTR, _IN))
        for known in mdns.cache.get_all_by_details(SERVICE_TYPE, _PTR, _IN):
            if not known.is_stale(now):
                query.add_answer_at_time(known, now)
        mdns.async_send(query)
        for record in list(self._records.values()):
            self._on_record(record)

    async def find_running(self, cluster: str) -> list[ServiceRecord]:
        """Ask the known nodes of `cluster` for their SRV records, and return those whose record arrives anew."""
        asked: dict[str, ServiceRecord] = {}
        for name, record in reversed(self._records.items()):
            if isinstance(record, ServiceRecord) and record.cluster == cluster and len(asked) < ASKED_NODES_MAX:
                asked[name] = record
        if not asked or self._mdns is None:
            return []
        mdns = self._mdns.zeroconf
        asked_at = current_time_millis()
        query = DNSOutgoing(_QUERY)
        for name in asked:
            query.add_question(DNSQuestion(name, _SRV, _IN))
        mdns.async_send(query)
        await asyncio.sleep(ANSWER_WAIT_S)
        running = []
        for name, record in asked.items():
            if any(answer.created >= asked_at for answer in mdns.cache.get_all_by_details(name, _SRV, _IN)):
                running.append(record)
        return running

    async def renew(self) -> None:
        """Repeat the announcement and restart the browser, which repeats its initial queries."""
        assert self._mdns is not None
        assert self._browser is not None
        if self._service is not None:
            self._announcing = spawn(await self._mdns.async_update_service(self._service))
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
            with contextlib.suppress(*_MDNS_ERRORS):
                await self._mdns.async_close()
            self._mdns = None

    def _browse(self, mdns: Zeroconf) -> None:
        """Start browsing for edgecache services."""
        # Request multicast responses. A unicast response to port 5353 would reach only one of the nodes on this
        # machine.
        self._browser = AsyncServiceBrowser(
            mdns, SERVICE_TYPE, handlers=[self._on_service_change], question_type=DNSQuestionType.QM
        )

    def _on_service_change(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        """Report a service that the browser added or updated, first resolving its records if they are incomplete."""
        if state_change is ServiceStateChange.Removed:
            self._records.pop(name, None)
            return  # The failure detector notices departures sooner than mDNS does.
        if self._own_prefix is not None and name.startswith(self._own_prefix):
            return
        try:
            service = AsyncServiceInfo(service_type, name)
        except ZeroconfError:
            self._on_record(IgnoreReason.MALFORMED)
            return
        if service.load_from_cache(zeroconf):
            self._report(service)
        elif name not in self._resolving:
            if len(self._resolving) >= RESOLVES_MAX:
                self._on_record(IgnoreReason.TOO_MANY)
                return
            task = spawn(self._resolve(zeroconf, service))
            self._resolving[name] = task
            task.add_done_callback(lambda _: self._resolving.pop(name))

    async def _resolve(self, zeroconf: Zeroconf, service: AsyncServiceInfo) -> None:
        """Query for the missing records of `service`, and report it if they arrive in time."""
        with contextlib.suppress(*_MDNS_ERRORS):
            if await service.async_request(zeroconf, RESOLVE_TIMEOUT_S * 1000):
                self._report(service)

    def _report(self, service: AsyncServiceInfo) -> None:
        """Parse and cache the records of `service`, and pass the result to `on_record`."""
        addresses = service.parsed_addresses(IPVersion.V4Only)
        record = parse_service_record(service.text, service.port, addresses, self.local)
        if len(self._records) < CANDIDATES_MAX:
            self._records[service.name] = record
        self._on_record(record)


def _service_prefix(me: Announcement) -> str:
    """Return the prefix that this boot's service names share on all interfaces."""
    return f"{me.id[:8]}-{me.boot}-"


def _build_service(me: Announcement, address: str) -> AsyncServiceInfo:
    """Build the DNS-SD records that announce `me` at `address`, under a name unique to the node, boot and address."""
    label = f"{_service_prefix(me)}{address.replace('.', '-')}"  # This uses at most 57 of a label's 63 bytes.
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
