"""How nodes first meet: each announces itself by mDNS on the addresses it listens on, and hears the others.

mDNS serves the first meeting only. A killed node stays announced for 19 minutes, and anybody can announce anything. So
an announcement is only a claim: it leads to a handshake, never directly to a place in the cluster. The members find out
from each other which of them are alive.

On each interface:

1. The node announces itself at once. Other mDNS services first probe for a second whether their name is taken; a node's
   name contains a random boot id and the address, so it is free.
2. The node asks which others there are, and again after 1, 5 and 14 seconds (zeroconf's browser does that).
3. Then it is quiet. It asks again after 30 to 60 s, and then after twice the time each time, up to an hour
   (`questions.py`; RFC 6762, 5.2). A question names the nodes that it knows already, so that those need not answer. The
   node announces itself again only when its link may lead elsewhere (`link_changes.py`; 8.3 and 8.4). When a split
   network heals, its halves do not need mDNS: members call dead ones for an hour, and then those in the address book.
4. It says goodbye when it stops.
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

# Incomplete claims whose missing records this node requests. Correct nodes announce themselves in one packet.
RESOLVES_MAX = 16
RESOLVE_TIMEOUT_S = 3.0

INTERFACES_POLL_S = 3.0
FAILED_PAUSE_MAX_S = 60.0
STOP_TIMEOUT_S = 0.8
# `find_nodes` returns this long after the first answer: the others answer within 120 ms (RFC 6762, 6).
SETTLE_S = 0.25


# Errors of the kernel, the network and zeroconf where mDNS does not work here and now.
_REFUSALS = (OSError, ZeroconfError, TimeoutError)

_log = logging.getLogger(__name__)


class MdnsDiscovery:
    """Announces a node on the interfaces it listens on, follows them as they come and go, and hears other nodes."""

    def __init__(
        self,
        listen_host: str,
        rng: random.Random,
        *,
        present: Callable[[], list[InterfaceAddress]] = present_addresses,
        poll_s: float = INTERFACES_POLL_S,
        round_s: tuple[float, float] = FIRST_S,
    ) -> None:
        """`round_s`: the earliest and latest time of the first question after a change of the network."""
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
        """The addresses on which the node is announced now."""
        return list(self._presences)

    @property
    def ignored(self) -> Counter[Ignored]:
        """The number of ignored announcements, by reason."""
        return self._sightings.ignored if self._sightings is not None else Counter()

    async def start(self, me: Announcement, found: Callable[[Sighting], None]) -> None:
        """See `Discovery.start`. Without multicast, permission or network it logs that, and tries again."""
        assert self._task is None, "started twice"
        self._sightings = Sightings(me)
        self._task = asyncio.create_task(self._run(me, self._sightings, found), name="mdns")
        self._task.add_done_callback(_say_if_failed)

    async def stop(self) -> None:
        """See `Discovery.stop`."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
        presences, self._presences = list(self._presences.values()), {}
        if presences:
            closing = [asyncio.create_task(presence.close()) for presence in presences]
            _, late = await asyncio.wait(closing, timeout=STOP_TIMEOUT_S)
            for task in late:
                task.cancel()

    async def _run(self, me: Announcement, sightings: Sightings, found: Callable[[Sighting], None]) -> None:
        def hear(claim: Claim | Ignored) -> None:
            if (sighting := sightings.judge(claim)) is not None:
                found(sighting)

        loop = asyncio.get_running_loop()
        self._questions.begin(loop.time())
        has_failed = False
        while True:
            try:
                await self._follow_interfaces(me, hear)
                await self._follow_links()
                if self._questions.are_due(loop.time()):
                    # After a flood, clear the cache: otherwise the flood would fill each round before real nodes.
                    if forget := sightings.new_round():
                        self._questions.begin(loop.time())
                    for presence in self._presences.values():
                        presence.ask(forget)
                has_failed = False
            except Exception:
                if not has_failed:  # once, not in each round
                    _log.exception("a round of mDNS failed; the next follows")
                has_failed = True
            await asyncio.sleep(self._poll_s)

    async def _follow_links(self) -> None:
        """Announce the node again on links that may lead to another network now."""
        has_slept = self._links.has_slept()
        interfaces = {where.interface for where in self._presences}
        changed = {interface for interface in interfaces if self._links.since(interface)}
        for where, presence in self._presences.items():
            if where.interface in changed or (has_slept and not where.is_loopback):
                _log.info("the link of %s may lead to another network now: announced there again", where.interface)
                await presence.renew()
                self._questions.begin(asyncio.get_running_loop().time())

    async def _follow_interfaces(self, me: Announcement, hear: Callable[[Claim | Ignored], None]) -> None:
        wanted = announced(self._listen_host, self._present())
        for where in [where for where in self._presences if where not in wanted]:
            _log.info("%s on %s is gone: no longer announced there", where.address, where.interface)
            await self._presences[where].close()
            del self._presences[where]
        self._failing = {where: failure for where, failure in self._failing.items() if where in wanted}
        now = asyncio.get_running_loop().time()
        for where in wanted:
            failure = self._failing.get(where)
            if where in self._presences or (failure is not None and now < failure.again):
                continue
            presence = _Presence(where, hear)
            try:
                await presence.open(me)
            except _REFUSALS as error:
                await presence.close()
                self._fail(where, str(error) or type(error).__name__, now)
            except asyncio.CancelledError:
                await presence.close()
                raise
            else:
                self._presences[where] = presence
                self._questions.begin(now)
                self._failing.pop(where, None)
                await self._say_opened(where)

    async def _say_opened(self, where: InterfaceAddress) -> None:
        # zeroconf continues even if nobody hears it, and so does the node: a firewall may open later.
        if (why := await echo(where)) is None:
            _log.info("announced by mDNS at %s on %s", where.address, where.interface)
        else:
            _log.warning(
                "mDNS does not get through at %s on %s (%s): does a firewall block UDP port 5353?",
                where.address,
                where.interface,
                why,
            )

    def _fail(self, where: InterfaceAddress, why: str, now: float) -> None:
        last = self._failing.get(where)
        pause_s = self._poll_s if last is None else min(2 * last.pause_s, FAILED_PAUSE_MAX_S)
        self._failing[where] = _Failure(why, now + pause_s, pause_s)
        if last is None or last.why != why:  # once, not at each attempt
            _log.warning(
                "mDNS does not work at %s on %s (%s): only seeds and remembered peers are found there; still trying",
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
    """The nodes announced now on every interface (or those of `present`), in the order heard. Announces nothing.

    Listens for `timeout_s`, or with `settle_s`, for that long after the first claim. Empty where mDNS does not work.
    """
    claims: dict[Claim, None] = {}
    first = asyncio.Event()

    def hear(claim: Claim | Ignored) -> None:
        if isinstance(claim, Claim) and len(claims) < SIGHTINGS_MAX:
            claims[claim] = None
            first.set()

    places = announced("0.0.0.0", present_addresses() if present is None else present)
    presences = [_Presence(where, hear) for where in places]
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for presence in presences:
                    with contextlib.suppress(*_REFUSALS):
                        await presence.open(None)
                if settle_s is not None:
                    await first.wait()
                await asyncio.sleep(timeout_s if settle_s is None else settle_s)
    finally:
        await asyncio.gather(*(presence.close() for presence in presences))
    return list(claims)


async def find_nodes(timeout_s: float) -> list[tuple[str, str]]:
    """The name and HTTP url of each node that answers by mDNS, once each, those on this machine's loopback first.

    Returns 0.25 s after the first answer, or empty after `timeout_s`.
    """
    claims = [claim for claim in await hear_nodes(timeout_s, SETTLE_S) if claim.http_port]
    claims.sort(key=lambda claim: (not claim.heard_on.is_loopback, claim.name, claim.address))
    nearest: dict[str, Claim] = {}
    for claim in claims:
        nearest.setdefault(claim.id, claim)
    return [(claim.name, f"http://{claim.address[0]}:{claim.http_port}") for claim in nearest.values()]


class _Presence:
    """Announces this node on one address, and listens there; on other interfaces it neither sends nor hears."""

    def __init__(self, where: InterfaceAddress, hear: Callable[[Claim | Ignored], None]) -> None:
        self.where = where
        self._hear = hear
        self._mdns: AsyncZeroconf | None = None
        self._service: AsyncServiceInfo | None = None
        self._own: str | None = None
        self._announcing: asyncio.Future[None] | None = None
        self._browser: AsyncServiceBrowser | None = None
        self._resolving: dict[str, asyncio.Task[None]] = {}
        self._announced: dict[str, Claim | Ignored] = {}  # the claim of each service, until it expires

    async def open(self, me: Announcement | None) -> None:
        """Join the group, announce `me` (None: listen only) and ask for other nodes. Raises one of `_REFUSALS`."""
        self._mdns = AsyncZeroconf(interfaces=[self.where.address], ip_version=IPVersion.V4Only)
        engine = self._mdns.zeroconf.engine
        await self._mdns.zeroconf.async_wait_for_start()
        if not engine.senders:
            raise OSError("the kernel gives no multicast socket")
        for reader in engine.readers:
            keep_to(self.where.interface, reader.transport.get_extra_info("socket"))
        if me is not None:
            self._own = _label(me)
            self._service = _service(me, self.where.address)
            # "Cooperating" skips the second of probing: no other node has a name with our random boot id and address.
            registration = self._mdns.async_register_service(self._service, cooperating_responders=True)
            self._announcing = asyncio.ensure_future(await registration)
        self._browse(self._mdns.zeroconf)

    def ask(self, forget: bool) -> None:
        """Ask once which nodes there are, and report the known ones again; with `forget`, forget them instead."""
        assert self._mdns is not None
        mdns, now = self._mdns.zeroconf, current_time_millis()
        if forget:
            mdns.cache.async_remove_records(
                [r for name in mdns.cache.names() for r in mdns.cache.entries_with_name(name)]
            )
            self._announced.clear()
        question = DNSOutgoing(_QUERY)
        question.add_question(DNSQuestion(SERVICE_TYPE, _PTR, _IN))
        for known in mdns.cache.get_all_by_details(SERVICE_TYPE, _PTR, _IN):
            if not known.is_stale(now):
                question.add_answer_at_time(known, now)
        mdns.async_send(question)
        for claim in list(self._announced.values()):
            self._hear(claim)

    async def renew(self) -> None:
        """Announce the node again, and ask as at the start."""
        assert self._mdns is not None
        assert self._browser is not None
        if self._service is not None:
            self._announcing = asyncio.ensure_future(await self._mdns.async_update_service(self._service))
        await self._browser.async_cancel()
        self._browse(self._mdns.zeroconf)

    async def close(self) -> None:
        """Say goodbye, three times in 0.25 s, and close. Harmless when repeated."""
        for task in self._resolving.values():
            task.cancel()
        if self._announcing is not None:
            self._announcing.cancel()  # otherwise it would continue after the goodbye
        if self._browser is not None:
            await self._browser.async_cancel()
            self._browser = None
        if self._mdns is not None:
            with contextlib.suppress(*_REFUSALS):
                await self._mdns.async_close()
            self._mdns = None

    def _browse(self, mdns: Zeroconf) -> None:
        # Ask by multicast: answers to unicast questions go to port 5353, where only one of all nodes here gets them.
        self._browser = AsyncServiceBrowser(
            mdns, SERVICE_TYPE, handlers=[self._changed], question_type=DNSQuestionType.QM
        )

    def _changed(self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
        if state_change is ServiceStateChange.Removed:
            self._announced.pop(name, None)
            return  # the members notice sooner that a node has gone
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
        with contextlib.suppress(*_REFUSALS):
            if await service.async_request(zeroconf, RESOLVE_TIMEOUT_S * 1000):
                self._read(service)

    def _read(self, service: AsyncServiceInfo) -> None:
        addresses = service.parsed_addresses(IPVersion.V4Only)
        claim = read_claim(service.text, service.port, addresses, self.where)
        if len(self._announced) < SIGHTINGS_MAX:
            self._announced[service.name] = claim
        self._hear(claim)


def _label(me: Announcement) -> str:
    """The beginning of this boot's service names, the same on every interface."""
    return f"{me.id[:8]}-{me.boot}-"


def _service(me: Announcement, address: str) -> AsyncServiceInfo:
    """The records that announce `me` at one address, under a name that no other boot, node or interface uses."""
    label = f"{_label(me)}{address.replace('.', '-')}"  # at most 57 of the 63 bytes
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
        _log.error("discovery by mDNS has stopped after an internal error", exc_info=error)
