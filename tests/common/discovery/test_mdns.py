"""Tests for mDNS discovery on loopback."""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest
from edgecache.common.discovery import mdns as discovery
from edgecache.common.discovery.candidates import Announcement, IgnoreReason, PeerCandidate
from edgecache.common.discovery.interfaces import InterfaceAddress
from edgecache.common.discovery.mdns import SERVICE_TYPE, MdnsDiscovery, browse_nodes
from edgecache.compat import aio
from edgecache.simulations.machines.virtual_time import in_virtual_time
from zeroconf import DNSCache, Zeroconf
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from .helpers import txt

LO = InterfaceAddress("lo", 1, "127.0.0.1", 8)
ETH = InterfaceAddress("eth0", 2, "192.0.2.20", 24)
ID, BOOT = "1" * 32, "b" * 32
DEADLINE_S = 8.0


def make_announcement(cluster: str = "home", name: str = "camera", **overrides: int) -> Announcement:
    return replace(
        Announcement(secrets.token_hex(16), secrets.token_hex(16), name, cluster, 1, 7441, 7440),
        **overrides,  # type: ignore[arg-type]
    )


class CandidateRecorder:
    """Records the candidates that one node discovers."""

    def __init__(self) -> None:
        self.candidates: list[PeerCandidate] = []
        self._changed = asyncio.Event()

    def __call__(self, candidate: PeerCandidate) -> None:
        self.candidates.append(candidate)
        self._changed.set()

    async def until_ids(self, ids: set[str]) -> None:
        await self.until(lambda candidates: {candidate.id for candidate in candidates} == ids)

    async def until(self, predicate: Callable[[list[PeerCandidate]], bool]) -> None:
        async with aio.timeout(DEADLINE_S):
            while not predicate(self.candidates):
                self._changed.clear()
                await self._changed.wait()


async def eventually(condition: Callable[[], bool]) -> None:
    async with aio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110  # There is no event to wait for.
            await asyncio.sleep(0.005)


@asynccontextmanager
async def node(
    announcement: Announcement,
    interfaces: Callable[[], list[InterfaceAddress]] = lambda: [LO],
    *,
    round_s: float = 60.0,
) -> AsyncIterator[tuple[MdnsDiscovery, CandidateRecorder]]:
    recorder = CandidateRecorder()
    mdns = MdnsDiscovery(
        "127.0.0.1", random.Random(1), list_addresses=interfaces, poll_s=0.02, initial_interval_s=(round_s, round_s)
    )
    await mdns.start(announcement, recorder)
    try:
        yield mdns, recorder
    finally:
        started = asyncio.get_running_loop().time()
        await mdns.stop()
        assert asyncio.get_running_loop().time() - started < 1.0


async def test_three_nodes_discover_each_other() -> None:
    cluster = secrets.token_hex(4)
    a, b, c = (make_announcement(cluster, name) for name in "abc")
    async with node(a) as (_, at_a), node(b) as (_, at_b), node(c) as (_, at_c):
        for recorder, others in ((at_a, {b.id, c.id}), (at_b, {a.id, c.id}), (at_c, {a.id, b.id})):
            await recorder.until_ids(others)
        assert PeerCandidate(b.id, b.boot, "b", ("127.0.0.1", 7441)) in at_a.candidates


async def test_live_node_is_reported_every_round() -> None:
    cluster = secrets.token_hex(4)
    async with node(make_announcement(cluster), round_s=0.1) as (_, recorder), node(make_announcement(cluster)):
        await recorder.until(lambda seen: len(seen) >= 3)


@pytest.mark.slow
async def test_killed_node_stays_announced_but_is_not_running(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = secrets.token_hex(4)
    running, killed = make_announcement(cluster), make_announcement(cluster)
    async with node(make_announcement(cluster), round_s=0.1) as (mdns, recorder), node(running):
        with monkeypatch.context() as no_goodbye:
            no_goodbye.setattr(Zeroconf, "generate_unregister_all_services", lambda self: None)
            async with node(killed):
                await recorder.until_ids({running.id, killed.id})
        recorder.candidates.clear()
        await recorder.until_ids({running.id, killed.id})
        async with aio.timeout(DEADLINE_S):
            while not (found := await mdns.find_running()):
                pass  # A busy machine may answer too late.
        assert [candidate.id for candidate in found] == [running.id]


async def test_restarted_node_is_discovered_immediately() -> None:
    cluster = secrets.token_hex(4)
    first = make_announcement(cluster)
    second = replace(first, boot="c" * 32)
    async with node(make_announcement(cluster)) as (_, recorder):
        async with node(first):
            await recorder.until_ids({first.id})
        async with node(second):
            await recorder.until(lambda seen: [candidate.boot for candidate in seen] == [first.boot, second.boot])


@pytest.mark.slow
async def test_added_and_removed_interfaces_are_tracked() -> None:
    cluster = secrets.token_hex(4)
    interfaces: list[InterfaceAddress] = []
    async with (
        node(make_announcement(cluster), lambda: list(interfaces)) as (mdns, recorder),
        node(make_announcement(cluster)),
    ):
        assert mdns.interfaces == []
        interfaces.append(LO)
        await recorder.until(lambda seen: len(seen) == 1)
        assert mdns.interfaces == [LO]
        interfaces.clear()
        await eventually(lambda: mdns.interfaces == [])
        interfaces.append(LO)
        await eventually(lambda: mdns.interfaces == [LO])
        interfaces[:] = [replace(LO, index=2)]  # Reattached between two polls.
        await eventually(lambda: mdns.interfaces == interfaces)


async def test_mdns_failure_is_logged_once_and_retried(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    failures_left = 3

    class FailingZeroconf(AsyncZeroconf):
        def __init__(self, **options: object) -> None:
            nonlocal failures_left
            failures_left -= 1
            if failures_left >= 0:
                raise OSError(1, "Operation not permitted")
            super().__init__(**options)  # type: ignore[arg-type]

    monkeypatch.setattr(discovery, "AsyncZeroconf", FailingZeroconf)
    cluster = secrets.token_hex(4)
    async with node(make_announcement(cluster)) as (_, recorder):
        await eventually(lambda: failures_left < 0)
        async with node(make_announcement(cluster)):
            await recorder.until(lambda seen: len(seen) == 1)
    warnings = [record for record in caplog.records if record.levelname == "WARNING"]
    assert len(warnings) == 1
    assert "Operation not permitted" in warnings[0].getMessage()


async def test_stop_is_idempotent_and_safe_early() -> None:
    mdns = MdnsDiscovery("127.0.0.1", random.Random(1))
    await mdns.stop()
    await mdns.start(make_announcement(secrets.token_hex(4)), CandidateRecorder())
    await mdns.stop()
    await mdns.stop()


async def test_rogue_announcements_are_ignored_and_counted() -> None:
    cluster = secrets.token_hex(4)
    rogue = AsyncZeroconf(interfaces=["127.0.0.1"])
    records: list[tuple[bytes, int, str]] = [
        (txt(cluster=cluster, name=b"\xff\xff"), 7441, "127.0.0.1"),
        (b"\xff" * 900, 7441, "127.0.0.1"),
        (txt(cluster=cluster), 0, "127.0.0.1"),
        (txt(cluster=cluster), 7441, "224.0.0.1"),
        (txt(cluster=cluster + "x"), 7441, "127.0.0.1"),
    ]
    async with node(make_announcement(cluster)) as (mdns, recorder):
        try:
            for number, (record, port, address) in enumerate(records):
                name = f"{cluster}-{number}"
                info = AsyncServiceInfo(
                    SERVICE_TYPE,
                    f"{name}.{SERVICE_TYPE}",
                    port=port,
                    properties=record,
                    server=f"{name}.local.",
                    parsed_addresses=[address],
                )
                await rogue.async_register_service(info, cooperating_responders=True)
            expected = {IgnoreReason.MALFORMED: 3, IgnoreReason.BAD_ADDRESS: 1, IgnoreReason.OTHER_CLUSTER: 1}
            await eventually(lambda: all(mdns.ignored[reason] >= count for reason, count in expected.items()))
            async with node(make_announcement(cluster)) as (_, _):
                await recorder.until(lambda seen: len(seen) == 1)
        finally:
            await rogue.async_close()


@pytest.mark.slow
async def test_browsing_finds_each_node_and_its_http_port() -> None:
    cluster = secrets.token_hex(4)
    a, b = make_announcement(cluster, f"a-{cluster}"), make_announcement(cluster, f"b-{cluster}", http_port=0)
    async with node(a) as (_, at_a), node(b):
        await at_a.until(lambda seen: len(seen) == 1)
        ports: dict[str, int] = {}
        async with aio.timeout(DEADLINE_S):
            while not {a.id, b.id} <= ports.keys():
                ports |= {service.id: service.http_port for service in await browse_nodes(0.5, available=[LO])}
    assert (ports[a.id], ports[b.id]) == (7440, 0)


class FakeZeroconf:
    """Stands in for `AsyncZeroconf` and its browser, and records what they would send, and when."""

    def __init__(self) -> None:
        self.zeroconf, self.cache = self, DNSCache()
        self.engine = SimpleNamespace(senders=["socket"], readers=[])
        self.sent: list[tuple[str, float]] = []

    async def async_register_service(self, service: object, **options: object) -> Awaitable[None]:
        self.sent.append(("announcement", asyncio.get_running_loop().time()))
        return asyncio.sleep(0)

    def async_send(self, query: object) -> None:
        self.sent.append(("query", asyncio.get_running_loop().time()))

    async def async_close(self) -> None:
        pass

    async_update_service = async_register_service
    async_wait_for_start = async_cancel = async_close


@pytest.mark.slow
@in_virtual_time
async def test_a_node_is_quiet_while_nothing_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def probe_succeeds(interface: InterfaceAddress) -> None:
        return None

    eth = FakeZeroconf()
    for name in "AsyncZeroconf", "AsyncServiceBrowser":
        monkeypatch.setattr(discovery, name, lambda *_, **__: eth)
    monkeypatch.setattr(discovery, "probe_multicast", probe_succeeds)
    mdns = MdnsDiscovery("0.0.0.0", random.Random(1), list_addresses=lambda: [ETH])
    monkeypatch.setattr(mdns._links, "poll_reconnected", lambda interface: False)
    await mdns.start(make_announcement(), CandidateRecorder())
    await asyncio.sleep(86_400)
    kinds = [kind for kind, _ in eth.sent]
    assert (kinds.count("announcement"), kinds.count("query") < 32) == (1, True)
    monkeypatch.setattr(mdns._links, "poll_reconnected", lambda interface: not eth.sent[-1][0].startswith("a"))
    await asyncio.sleep(10)
    assert eth.sent[-1][0] == "announcement"
    monkeypatch.setattr(mdns._links, "poll_reconnected", lambda interface: False)
    changed_at = eth.sent[-1][1]
    await asyncio.sleep(100)
    assert 30 <= eth.sent[-1][1] - changed_at <= 66
    assert eth.sent[-1][0] == "query"
    await mdns.stop()


@in_virtual_time
async def test_search_ends_in_time_if_zeroconf_is_still_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    async def start_like_on_python_3_10() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(2)

    eth = FakeZeroconf()
    eth.async_wait_for_start = start_like_on_python_3_10
    for name in "AsyncZeroconf", "AsyncServiceBrowser":
        monkeypatch.setattr(discovery, name, lambda *_, **__: eth)
    async with aio.timeout(1.5):
        assert await browse_nodes(1, available=[ETH]) == []


async def test_browse_without_interfaces_finds_nothing() -> None:
    assert await browse_nodes(0.01, available=[]) == []
