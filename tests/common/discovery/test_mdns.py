"""Tests for mDNS discovery on loopback."""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from edgecache.common.discovery import mdns as discovery
from edgecache.common.discovery.candidates import Announcement, IgnoreReason, PeerCandidate
from edgecache.common.discovery.interfaces import InterfaceAddress
from edgecache.common.discovery.mdns import SERVICE_TYPE, MdnsDiscovery, browse_nodes, find_nodes
from edgecache.compat import aio
from edgecache.simulations.machines.virtual_time import in_virtual_time
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from tests.common.discovery.test_candidates import txt

LO = InterfaceAddress("lo", 1, "127.0.0.1", 8)
ETH = InterfaceAddress("eth0", 2, "192.0.2.20", 24)
ID, BOOT = "1" * 32, "b" * 32
DEADLINE_S = 8.0


def me(cluster: str = "home", name: str = "camera", **changed: int) -> Announcement:
    return replace(
        Announcement(secrets.token_hex(16), secrets.token_hex(16), name, cluster, 1, 7441, 7440),
        **changed,  # type: ignore[arg-type]
    )


class CandidateRecorder:
    """Records the candidates that one node discovers."""

    def __init__(self) -> None:
        self.seen: list[PeerCandidate] = []
        self._more = asyncio.Event()

    def __call__(self, sighting: PeerCandidate) -> None:
        self.seen.append(sighting)
        self._more.set()

    async def until_ids(self, ids: set[str]) -> None:
        await self.until(lambda seen: {sighting.id for sighting in seen} == ids)

    async def until(self, enough: Callable[[list[PeerCandidate]], bool]) -> None:
        async with aio.timeout(DEADLINE_S):
            while not enough(self.seen):
                self._more.clear()
                await self._more.wait()


async def eventually(condition: Callable[[], bool]) -> None:
    async with aio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110  # There is no event to wait for.
            await asyncio.sleep(0.005)


@asynccontextmanager
async def node(
    announcement: Announcement,
    present: Callable[[], list[InterfaceAddress]] = lambda: [LO],
    *,
    round_s: float = 60.0,
) -> AsyncIterator[tuple[MdnsDiscovery, CandidateRecorder]]:
    seen = CandidateRecorder()
    mdns = MdnsDiscovery(
        "127.0.0.1", random.Random(1), list_addresses=present, poll_s=0.02, initial_interval_s=(round_s, round_s)
    )
    await mdns.start(announcement, seen)
    try:
        yield mdns, seen
    finally:
        begin = asyncio.get_running_loop().time()
        await mdns.stop()
        assert asyncio.get_running_loop().time() - begin < 1.0


async def test_three_nodes_discover_each_other() -> None:
    cluster = secrets.token_hex(4)
    a, b, c = (me(cluster, name) for name in "abc")
    async with node(a) as (_, at_a), node(b) as (_, at_b), node(c) as (_, at_c):
        for seen, others in ((at_a, {b.id, c.id}), (at_b, {a.id, c.id}), (at_c, {a.id, b.id})):
            await seen.until_ids(others)
        assert PeerCandidate(b.id, b.boot, "b", ("127.0.0.1", 7441)) in at_a.seen


async def test_live_node_is_reported_every_round() -> None:
    cluster = secrets.token_hex(4)
    async with node(me(cluster), round_s=0.1) as (_, seen), node(me(cluster)):
        await seen.until(lambda seen: len(seen) >= 3)


async def test_restarted_node_is_discovered_immediately() -> None:
    cluster = secrets.token_hex(4)
    first = me(cluster)
    second = replace(first, boot="c" * 32)
    async with node(me(cluster)) as (_, seen):
        async with node(first):
            await seen.until_ids({first.id})
        async with node(second):
            await seen.until(lambda seen: [sighting.boot for sighting in seen] == [first.boot, second.boot])


async def test_added_and_removed_interfaces_are_tracked() -> None:
    cluster = secrets.token_hex(4)
    present: list[InterfaceAddress] = []
    async with node(me(cluster), lambda: list(present)) as (mdns, seen), node(me(cluster)):
        assert mdns.interfaces == []
        present.append(LO)
        await seen.until(lambda seen: len(seen) == 1)
        assert mdns.interfaces == [LO]
        present.clear()
        await eventually(lambda: mdns.interfaces == [])
        present.append(LO)
        await eventually(lambda: mdns.interfaces == [LO])
        present[:] = [replace(LO, index=2)]  # Reattached between two polls.
        await eventually(lambda: mdns.interfaces == present)


async def test_mdns_failure_is_logged_once_and_retried(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    refusals = 3

    class Refusing(AsyncZeroconf):
        def __init__(self, **options: object) -> None:
            nonlocal refusals
            refusals -= 1
            if refusals >= 0:
                raise OSError(1, "Operation not permitted")
            super().__init__(**options)  # type: ignore[arg-type]

    monkeypatch.setattr(discovery, "AsyncZeroconf", Refusing)
    cluster = secrets.token_hex(4)
    async with node(me(cluster)) as (_, seen):
        await eventually(lambda: refusals < 0)
        async with node(me(cluster)):
            await seen.until(lambda seen: len(seen) == 1)
    warnings = [record for record in caplog.records if record.levelname == "WARNING"]
    assert len(warnings) == 1
    assert "Operation not permitted" in warnings[0].getMessage()


async def test_stop_is_idempotent_and_safe_early() -> None:
    mdns = MdnsDiscovery("127.0.0.1", random.Random(1))
    await mdns.stop()
    await mdns.start(me(secrets.token_hex(4)), CandidateRecorder())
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
    async with node(me(cluster)) as (mdns, seen):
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
            await eventually(lambda: all(mdns.ignored[why] >= count for why, count in expected.items()))
            async with node(me(cluster)) as (_, _):
                await seen.until(lambda seen: len(seen) == 1)
        finally:
            await rogue.async_close()


async def test_a_client_finds_the_nodes_that_serve_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(discovery, "list_interface_addresses", lambda: [LO])
    cluster = secrets.token_hex(4)
    a, b = me(cluster, f"a-{cluster}"), me(cluster, f"b-{cluster}", http_port=0)
    async with node(a) as (_, at_a), node(b):
        await at_a.until(lambda seen: len(seen) == 1)
        # Each call returns soon after the first response, which may come from another user's node on this machine.
        async with aio.timeout(DEADLINE_S):
            while (a.name, "http://127.0.0.1:7440") not in (found := await find_nodes(DEADLINE_S)):
                pass
        assert b.name not in [name for name, _ in found]
        ids: set[str] = set()
        async with aio.timeout(DEADLINE_S):
            while not {a.id, b.id} <= ids:
                ids |= {claim.id for claim in await browse_nodes(DEADLINE_S, settle_s=0.3, available=[LO])}


class FakeEndpoint:
    """Records what would be sent, and when."""

    def __init__(self, where: InterfaceAddress, hear: object) -> None:
        self.where = where
        self.sent: list[tuple[str, float]] = []
        PRESENCES.append(self)

    def _send(self, what: str) -> None:
        self.sent.append((what, asyncio.get_running_loop().time()))

    async def open(self, me: Announcement | None) -> None:
        self._send("announcement")

    async def renew(self) -> None:
        self._send("announcement")

    def query(self, flush_cache: bool) -> None:
        self._send("question")

    async def close(self) -> None:
        pass


PRESENCES: list[FakeEndpoint] = []


@in_virtual_time
async def test_a_node_is_quiet_while_nothing_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def heard(where: InterfaceAddress) -> None:
        return None

    PRESENCES.clear()
    monkeypatch.setattr(discovery, "_MdnsEndpoint", FakeEndpoint)
    monkeypatch.setattr(discovery, "probe_multicast", heard)
    mdns = MdnsDiscovery("0.0.0.0", random.Random(1), list_addresses=lambda: [ETH])
    monkeypatch.setattr(mdns._connections, "poll_reconnected", lambda interface: False)
    await mdns.start(me(), CandidateRecorder())
    await asyncio.sleep(86_400)
    (eth,) = PRESENCES
    seen = [what for what, _ in eth.sent]
    assert (seen.count("announcement"), seen.count("question") < 32) == (1, True)
    monkeypatch.setattr(mdns._connections, "poll_reconnected", lambda interface: not eth.sent[-1][0].startswith("a"))
    await asyncio.sleep(10)
    assert eth.sent[-1][0] == "announcement"
    monkeypatch.setattr(mdns._connections, "poll_reconnected", lambda interface: False)
    changed_at = eth.sent[-1][1]
    await asyncio.sleep(100)
    assert 30 <= eth.sent[-1][1] - changed_at <= 66
    assert eth.sent[-1][0] == "question"
    await mdns.stop()


async def test_browse_without_interfaces_finds_nothing() -> None:
    assert await browse_nodes(0.01, available=[]) == []
