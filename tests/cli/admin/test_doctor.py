"""Tests for the checks of `edgecache doctor`."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from aiohttp import web
from edgecache.cli.admin import doctor
from edgecache.cli.admin.doctor import (
    REFUSED,
    Check,
    check_compatibility,
    check_connection,
    check_discovery,
    check_interfaces,
    check_key,
    check_members,
    check_multicast,
    check_node,
    check_transport,
    check_unjoined_nodes,
    dial,
    fetch_cluster,
    run_checks,
)
from edgecache.common.discovery import multicast
from edgecache.common.discovery.candidates import ServiceRecord
from edgecache.common.discovery.interfaces import InterfaceAddress
from edgecache.common.version import VERSION
from edgecache.protocol.api import ClusterInfo, MemberInfo, NodeInfo

from tests.name_service import NameService

LO = InterfaceAddress("lo", 1, "127.0.0.1", 8)
ETH = InterfaceAddress("eth0", 2, "192.168.1.20", 24)
OWN = ServiceRecord("1" * 32, "a" * 32, "kitchen", "home", 1, ("192.168.1.20", 7441), 7440, ETH)
OTHER = ServiceRecord("2" * 32, "b" * 32, "garage", "home", 1, ("192.168.1.30", 7441), 7440, ETH)
ALONE = ClusterInfo(
    NodeInfo(OWN.id, "kitchen", version=VERSION, cluster="home"),
    [MemberInfo(OWN.id, "kitchen", peer="192.168.1.20:7441", state="alive", boot="a")],
)
BOTH = ClusterInfo(
    ALONE.node, [*ALONE.members, MemberInfo(OTHER.id, "garage", peer="192.168.1.30:7441", state="suspect")]
)


def test_node_checks_are_skipped_without_a_node() -> None:
    assert check_node("http://here", "no answer within 3 s").ok is False
    assert check_interfaces("no answer", [LO], []) == check_compatibility("", [OTHER]) == check_members("") == []


def test_reports_the_responding_node() -> None:
    check = check_node("http://here", ALONE)
    assert check.ok
    assert "kitchen" in check.detail


@pytest.mark.parametrize(
    ("hits", "ok", "message"),
    [("memory", True, "shared memory"), ("socket", None, "socket"), ("network", None, "network"), ("", None, "HTTP")],
)
def test_reports_the_client_transport(hits: str, ok: bool | None, message: str) -> None:
    (check,) = check_transport(ALONE, hits)
    assert (check.ok, bool(check.hint)) == (ok, hits in ("socket", ""))
    assert message in check.detail
    assert check_transport("no answer", "") == []


NEAR = replace(OWN, address=("127.0.0.1", 7441), received_on=LO)


def cluster_info(listens: str, *, secured: bool = False, mdns: bool = True) -> ClusterInfo:
    return ClusterInfo(
        NodeInfo(OWN.id, "kitchen", cluster="home", peer=listens, secured=secured, listens=listens, mdns=mdns),
        ALONE.members,
    )


@pytest.mark.parametrize(
    ("node", "places", "claims", "ok", "advice"),
    [
        (cluster_info("127.0.0.1:7441"), [LO], [NEAR], None, "--cluster-key FILE --listen 0.0.0.0:7440, or"),
        (
            cluster_info("127.0.0.1:7441", secured=True),
            [LO],
            [NEAR],
            None,
            "start it with --listen 0.0.0.0:7440 in addition to",
        ),
        (cluster_info("0.0.0.0:7441", secured=True), [LO], [NEAR], False, "has no IPv4 address except loopback"),
        (cluster_info("0.0.0.0:7441"), [LO, ETH], [NEAR], False, "UDP port 5353"),
        (cluster_info("0.0.0.0:7441"), [LO, ETH], [OTHER], False, "UDP port 5353"),
        (
            cluster_info("192.168.1.9:7441"),
            [LO, ETH],
            [],
            False,
            "listens on 192.168.1.9, which is not assigned to any interface",
        ),
        (cluster_info("0.0.0.0:7441", mdns=False), [LO, ETH], [], None, ""),
        (cluster_info("0.0.0.0:7441"), [LO, ETH], [NEAR, OWN], True, ""),
        (ClusterInfo(NodeInfo(OWN.id)), [LO], [NEAR], None, "--listen 0.0.0.0:7440"),  # an earlier release
    ],
)
def test_explains_missing_announcement(
    node: ClusterInfo, places: list[InterfaceAddress], claims: list[ServiceRecord], ok: bool | None, advice: str
) -> None:
    (check,) = check_interfaces(node, places, claims)
    assert check.ok is ok
    assert advice in check.hint
    assert bool(check.hint) is bool(advice)


def test_reports_whether_a_cluster_key_is_in_use() -> None:
    def key_check(peer: str, *, secured: bool) -> Check:
        (check,) = check_key(ClusterInfo(NodeInfo(OWN.id, "kitchen", cluster="home", peer=peer, secured=secured)))
        return check

    assert key_check("192.168.1.20:7441", secured=True).ok
    assert key_check("127.0.0.1:7441", secured=True).ok
    assert (key_check("127.0.0.1:7441", secured=False).ok, key_check("127.0.0.1:7441", secured=False).hint) == (
        None,
        "",
    )
    assert key_check("192.168.1.20:7441", secured=False).ok is None
    assert "edgecache key new FILE" in key_check("192.168.1.20:7441", secured=False).hint
    assert check_key("no answer") == []


def test_unjoined_node_suggests_key_mismatch() -> None:
    (check,) = check_unjoined_nodes(ALONE, [OTHER])
    assert check.ok is False
    assert "the same --cluster-key FILE" in check.hint
    assert check_unjoined_nodes(BOTH, [OTHER]) == check_unjoined_nodes("no answer", [OTHER]) == []
    assert check_unjoined_nodes(ALONE, [replace(OTHER, cluster="office")]) == []
    for state in ("left", "dead"):  # The member has returned with another key.
        assert check_unjoined_nodes(with_other(state), [OTHER])[0].ok is False


@pytest.mark.parametrize(("owner", "ok"), [(41501, False), (41502, None)])
def test_keyless_node_of_another_account_is_no_fault(monkeypatch, owner, ok):
    monkeypatch.setattr(
        "edgecache.cli.admin.doctor.find_listener", lambda address: {7441: 41501, 7451: owner}[address[1]]
    )
    (check,) = check_unjoined_nodes(cluster_info("127.0.0.1:7441"), [replace(OTHER, address=("127.0.0.1", 7451))])
    assert (check.ok, "--admit" in check.hint) == (ok, ok is None)


def test_unjoined_node_suggests_a_seed_first_if_mdns_is_off():
    (check,) = check_unjoined_nodes(cluster_info("192.168.1.20:7441", mdns=False), [OTHER])
    assert check.hint.startswith("with --no-mdns, this node needs a --seed")


def with_other(state: str) -> ClusterInfo:
    return ClusterInfo(
        ALONE.node, [*ALONE.members, MemberInfo(OTHER.id, "garage", peer="192.168.1.30:7441", state=state)]
    )


async def test_token_is_sent_to_a_remote_node() -> None:
    async with stub_node(b'{"node": {"id": "1", "secured": true}}', token="token") as url:
        assert await fetch_cluster(url, ["former", "token"]) == ClusterInfo(NodeInfo("1", secured=True))
        refused = await fetch_cluster(url)
    assert isinstance(refused, str)
    assert "--cluster-key FILE" in check_node(url, refused).hint


async def test_reports_refused_connection() -> None:
    assert await fetch_cluster("http://127.0.0.1:1") == "Connection refused"


def test_multicast_failure_suggests_the_firewall() -> None:
    assert check_multicast(ETH, None).ok
    assert "5353" in check_multicast(ETH, "the question was sent and not heard").hint


def test_empty_discovery_fails_only_without_members() -> None:
    assert check_discovery(ALONE, [OTHER]).ok
    assert check_discovery(ALONE, []).ok is False
    loopback_only = check_discovery(cluster_info("127.0.0.1:7441"), [])  # A user's first node listens only on loopback.
    assert loopback_only.ok is None
    assert "only nodes on this device" in loopback_only.hint
    assert check_discovery(cluster_info("0.0.0.0:7441", mdns=False), []).hint.startswith(
        "mDNS is disabled; pass --seed"
    )
    found_by_a_seed = check_discovery(BOTH, [])
    assert found_by_a_seed.ok is None
    assert found_by_a_seed.hint.startswith("the members are already known")


@pytest.mark.parametrize(("seconds", "ok"), [(0.001, True), (0.4, None), (REFUSED, False), ("no answer", False)])
def test_connection_is_rated_fast_slow_or_failed(seconds: float | str, ok: bool | None) -> None:
    check = check_connection(OTHER, seconds)
    assert check.ok is ok
    assert bool(check.hint) is (ok is not True)


def test_reports_cluster_and_version_mismatches() -> None:
    cluster, version = check_compatibility(ALONE, [OWN, OTHER])
    assert (cluster.ok, version.ok) == (True, True)
    cluster, version = check_compatibility(ALONE, [OWN, replace(OTHER, cluster="office", protocol_version=2)])
    assert (cluster.ok, version.ok) == (None, False)
    assert "garage in office" in cluster.detail
    assert "garage speaks 2" in version.detail


def test_reports_members_that_are_not_alive() -> None:
    alive, suspect = check_members(BOTH)
    assert (alive.ok, suspect.ok) == (True, False)
    assert "suspect" in suspect.detail
    assert "garage" in suspect.hint


def test_reflashed_device_is_not_advised_to_be_powered_on() -> None:
    members = [MemberInfo(state, "garage", state=state) for state in ("alive", "dead")]
    new, old = check_members(ClusterInfo(BOTH.node, members))
    assert (new.hint, old.hint) == ("", "a new node has this name; forget the old one: edgecache retire garage")


def test_node_response_is_escaped_for_the_terminal() -> None:
    rogue = ClusterInfo(NodeInfo("1", "\x1b[2J", cluster="a\nb"), [MemberInfo("2", "\r", peer="\x07", state="\x1b")])
    checks = [check_node("http://here", rogue), *check_compatibility(rogue, []), *check_members(rogue)]
    assert all((check.name + check.detail + check.hint).isprintable() for check in checks)


async def test_a_connection_is_timed() -> None:
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        address = server.sockets[0].getsockname()
        assert isinstance(await dial(address), float)
    assert await dial(address) == REFUSED


@asynccontextmanager
async def stub_node(body: bytes, status: int = 200, token: str | None = None) -> AsyncIterator[str]:
    async def cluster(request: web.Request) -> web.Response:
        if token is not None and request.headers.get("Authorization") != f"Bearer {token}":
            return web.Response(status=401)
        return web.Response(body=body, status=status, content_type="application/json")

    application = web.Application()
    application.router.add_get("/v1/cluster", cluster)
    runner = web.AppRunner(application)
    await runner.setup()
    try:
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        host, port = runner.addresses[0]
        yield f"http://{host}:{port}/"
    finally:
        await runner.cleanup()


CLUSTER_BODY = json.dumps(
    {
        "node": {"id": OWN.id, "name": "kitchen", "cluster": "home", "used_bytes": 0, "version": VERSION},
        "members": [{"id": OWN.id, "name": "kitchen", "peer": "192.168.1.20:7441", "state": "alive", "boot": "a"}],
        "ring": {"owners": {}},
    }
).encode()


async def test_fetch_cluster_parses_the_response() -> None:
    async with stub_node(CLUSTER_BODY) as url:
        assert await fetch_cluster(url) == ALONE


@pytest.mark.parametrize(
    ("body", "status"),
    [(b"", 200), (b"[]", 200), (b'{"members": 3}', 200), (CLUSTER_BODY, 503), (b" " * 5_000_000, 200)],
)
async def test_reports_invalid_response(body: bytes, status: int) -> None:
    async with stub_node(body, status) as url:
        assert isinstance(await fetch_cluster(url), str)


@pytest.mark.parametrize("url", ["http://127.0.0.1:1", "nonsense", "http://[", "http://127.0.0.1:99999"])
async def test_reports_unreachable_url(url: str) -> None:
    assert isinstance(await fetch_cluster(url), str)


async def test_without_a_node_all_networks_are_searched(monkeypatch: pytest.MonkeyPatch) -> None:
    searched = []

    async def discover_nodes(seconds: float, *, available: Sequence[InterfaceAddress]) -> list[ServiceRecord]:
        searched.extend(available)
        return [OTHER]

    async def no_echo(place: InterfaceAddress) -> None:
        pass

    async def dial(address: tuple[str, int]) -> float:
        return 0.002

    monkeypatch.setattr(doctor, "list_interface_addresses", lambda: [LO, ETH])
    monkeypatch.setattr(doctor, "browse_nodes", discover_nodes)
    monkeypatch.setattr(doctor, "probe_multicast", no_echo)
    monkeypatch.setattr(doctor, "dial", dial)
    checks = {check.name: check for check in await run_checks("http://127.0.0.1:1")}
    assert searched == [LO, ETH]
    assert checks["node answers"].ok is False
    url = "http://192.168.1.30:7440"
    assert f"edgecache --url {url} status" in checks["a node to ask from here"].detail


async def test_checks_cover_node_and_network(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "LISTEN_S", 0.1)
    monkeypatch.setattr(doctor, "list_interface_addresses", lambda: [LO])
    async with stub_node(CLUSTER_BODY) as url:
        checks = await run_checks(url)
    assert [check.ok for check in checks if check.name in ("node answers", "multicast on lo")] == [True, True]
    assert "announced by mDNS" in [check.name for check in checks]


async def test_checks_include_power_saving(monkeypatch: pytest.MonkeyPatch) -> None:
    advice = doctor.Check("Wi-Fi power saving of wlan0", None, "on")
    monkeypatch.setattr(doctor, "LISTEN_S", 0.01)
    monkeypatch.setattr(doctor, "list_interface_addresses", lambda: [LO])
    monkeypatch.setattr(doctor, "check_power_saving", AsyncMock(return_value=[advice]))
    async with stub_node(CLUSTER_BODY) as url:
        assert advice in await run_checks(url)


async def test_taken_mdns_port_is_not_blamed_on_the_firewall(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "LISTEN_S", 0.01)
    monkeypatch.setattr(doctor, "list_interface_addresses", lambda: [LO])
    with socket.socket(type=socket.SOCK_DGRAM) as other_program:
        other_program.bind(("127.0.0.1", 0))
        monkeypatch.setattr(multicast, "MDNS_GROUP", (multicast.MDNS_GROUP[0], other_program.getsockname()[1]))
        async with stub_node(CLUSTER_BODY) as url:
            checks = [check for check in await run_checks(url) if "mDNS" in check.name + check.hint]
    assert [(check.ok, "another program" in check.detail) for check in checks] == [(False, True)]
    assert "firewall" not in checks[0].hint


async def test_slow_name_does_not_count_toward_the_timeout(monkeypatch) -> None:
    monkeypatch.setattr(doctor, "HTTP_TIMEOUT_S", 0.2)
    NameService(monkeypatch, kiosk=["127.0.0.1"]).delay_s = 0.3
    assert await fetch_cluster("http://kiosk:1") == "Connection refused"


async def test_name_that_does_not_resolve_is_not_blamed_on_the_node(monkeypatch) -> None:
    NameService(monkeypatch)
    check = check_node("http://kiosk:7440", await fetch_cluster("http://kiosk:7440"))
    assert check.ok is False
    assert "the name kiosk did not resolve" in check.detail
    assert "name servers" in check.hint
