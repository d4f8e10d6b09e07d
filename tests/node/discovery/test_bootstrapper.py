"""Tests for dialing seeds and discovered peers."""

from __future__ import annotations

import asyncio
import logging
import random
from itertools import pairwise
from unittest.mock import AsyncMock

import pytest
from edgecache.common.discovery.candidates import PeerCandidate
from edgecache.common.network.base import KeyMismatch
from edgecache.common.network.names import NameNotResolved
from edgecache.common.network.peer_connection import PeerConnection
from edgecache.node.discovery import bootstrapper as module
from edgecache.node.discovery.bootstrapper import GIVE_UP_AFTER_S, SEED_RECHECK_S, TARGETS_MAX, PeerBootstrapper
from edgecache.node.monitoring.health import OTHER_KEY_TTL_S
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .pools import PoolHarness, hello


class BootstrapHarness:
    """A bootstrapper together with the peers that it has connected to."""

    def __init__(self, *members: str) -> None:
        self.pool = PoolHarness(*members)
        self.connected: list[str] = []
        self.bootstrapper = PeerBootstrapper(
            self.pool.membership, self.pool.connections, random.Random(1), self._on_connected
        )

    async def _on_connected(self, connection: PeerConnection) -> None:
        self.connected.append(connection.hello.id)

    async def close(self) -> None:
        await self.bootstrapper.close()
        await self.pool.connections.close()


def make_candidate(node: str, host: str = "", boot: str = "1") -> PeerCandidate:
    return PeerCandidate(node, boot, node, (host or node, 7441))


@in_virtual_time
async def test_candidate_is_redialed_until_first_handshake() -> None:
    harness = BootstrapHarness()
    harness.bootstrapper.add_candidate(make_candidate("b"))
    await asyncio.sleep(5)
    assert harness.connected == []
    await harness.pool.serve("b")
    harness.bootstrapper.add_candidate(make_candidate("b"))
    await asyncio.sleep(1)
    harness.bootstrapper.add_candidate(make_candidate("b"))
    await asyncio.sleep(60)
    assert harness.connected == ["b"]
    assert len(harness.pool.accepted) == 1
    await harness.close()


@in_virtual_time
async def test_new_address_of_member_is_recorded_without_dialing() -> None:
    harness = BootstrapHarness("b")
    await harness.pool.serve("b", host="elsewhere")
    harness.bootstrapper.add_candidate(make_candidate("b", host="elsewhere"))
    await asyncio.sleep(60)
    assert harness.pool.accepted == []
    member = harness.pool.membership.get("b")
    assert member is not None
    assert member.alternate_addresses == [("elsewhere", 7441)]
    await harness.close()


@in_virtual_time
async def test_seed_is_retried_forever_and_immediately_after_network_change(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    harness = BootstrapHarness()
    harness.bootstrapper.add_candidate(make_candidate("", host="seed", boot=""), is_seed=True)
    await asyncio.sleep(2 * GIVE_UP_AFTER_S)
    assert caplog.text.count("no node at seed:7441") == 1
    await harness.pool.serve("b", host="seed")
    harness.bootstrapper.retry_all()
    await asyncio.sleep(0.2)
    assert harness.connected == ["b"]
    harness.pool.membership.handle_leave(asyncio.get_running_loop().time(), "b", "1")
    harness.pool.connections.prune(asyncio.get_running_loop().time())
    await asyncio.sleep(2 * SEED_RECHECK_S)
    assert harness.connected == ["b", "b"]
    await harness.close()


@in_virtual_time
async def test_seed_name_may_resolve_to_this_node_and_others() -> None:
    """The resolver returns the node's own address first, as for a multi-container service."""
    harness, resolved = BootstrapHarness(), ["all"]

    harness.pool.network.host("me").resolve = AsyncMock(side_effect=lambda host: resolved if host == "all" else [host])
    await harness.pool.serve("me", host="all")
    await harness.pool.serve("b")
    harness.bootstrapper.add_candidate(make_candidate("", host="all", boot=""), is_seed=True)
    await asyncio.sleep(5)
    assert harness.connected == []
    resolved.append("b")
    await asyncio.sleep(SEED_RECHECK_S)
    assert harness.connected == ["b"]
    accepted = len(harness.pool.accepted)
    await asyncio.sleep(5 * SEED_RECHECK_S)
    assert len(harness.pool.accepted) == accepted  # Dialing stops once a peer has joined.
    await harness.close()


@in_virtual_time
async def test_seed_name_joins_nodes_that_do_not_know_each_other_even_if_one_starts_late() -> None:
    harness = BootstrapHarness()
    harness.pool.network.host("me").resolve = AsyncMock(side_effect=lambda host: [*"bcd"] if host == "all" else [host])
    for node in "bc":
        await harness.pool.serve(node)
    harness.bootstrapper.add_candidate(make_candidate("", host="all", boot=""), is_seed=True)
    await asyncio.sleep(5)
    assert sorted(harness.connected) == ["b", "c"]
    await harness.pool.serve("d")
    await asyncio.sleep(SEED_RECHECK_S)
    assert sorted(harness.connected) == ["b", "c", "d"]
    await harness.close()


@in_virtual_time
async def test_candidate_flood_is_bounded_and_keeps_seed() -> None:
    harness = BootstrapHarness()
    harness.bootstrapper.add_candidate(make_candidate("", host="seed", boot=""), is_seed=True)
    for number in range(2 * TARGETS_MAX):
        harness.bootstrapper.add_candidate(make_candidate(f"b{number}"))
    assert len(harness.bootstrapper._targets) == TARGETS_MAX
    assert ("seed", 7441) in harness.bootstrapper._targets
    await harness.close()


def record_dials(harness, duration_s=0.0):
    """Return a list that receives the time and host of each dial."""
    dials, dial, loop = [], harness.pool.connections.dial, asyncio.get_running_loop()

    async def record(address):
        dials.append((loop.time(), address[0]))
        await asyncio.sleep(duration_s)
        return await dial(address)

    harness.pool.connections.dial = record
    return dials


@in_virtual_time
async def test_redials_back_off_log_once_and_end_after_an_hour(caplog):
    caplog.set_level(logging.INFO)
    await asyncio.sleep(GIVE_UP_AFTER_S)
    harness = BootstrapHarness()
    dials = record_dials(harness)
    harness.bootstrapper.add_candidate(make_candidate("b"))
    await asyncio.sleep(2 * GIVE_UP_AFTER_S)
    for turn, ((earlier, _), (later, _)) in enumerate(pairwise(dials)):
        expected_s = min(module.REDIAL_INITIAL_S * 2**turn, module.REDIAL_MAX_S)
        assert later - earlier - module.REDIAL_INITIAL_S == pytest.approx(expected_s, rel=0.25)
    assert GIVE_UP_AFTER_S - 40 < dials[-1][0] - dials[0][0] < GIVE_UP_AFTER_S
    assert caplog.messages == ["no node at b:7441: nothing listens at b:7441"]
    await harness.pool.serve("b")
    harness.bootstrapper.add_candidate(make_candidate("b"))
    await asyncio.sleep(0.1)
    assert harness.connected == ["b"]
    await harness.close()


@in_virtual_time
async def test_rediscovery_cuts_the_backoff_short_but_a_flood_is_rate_limited():
    harness = BootstrapHarness()
    dials = record_dials(harness)
    harness.bootstrapper.add_candidate(make_candidate("b"))
    await asyncio.sleep(100)
    dials.clear()
    for _ in range(100):
        harness.bootstrapper.add_candidate(make_candidate("b"))
        await asyncio.sleep(0.01)
    assert 8 <= len(dials) <= 11
    await asyncio.sleep(10)
    assert len(dials) <= 12
    await harness.close()


@in_virtual_time
async def test_new_node_dials_a_few_members_at_once_and_staggers_the_rest():
    harness = BootstrapHarness()
    dials, began = record_dials(harness, 1.0), asyncio.get_running_loop().time()
    for number in range(6):
        harness.bootstrapper.add_candidate(make_candidate(f"b{number}"))
    await asyncio.sleep(4 * module.JOIN_STAGGER_S)
    assert [at == began for at, _ in dials] == [True] * module.IMMEDIATE_DIALS + [False] * 4
    await harness.close()


@in_virtual_time
async def test_member_waits_before_dialing_a_newcomer_so_that_gossip_can_spare_the_dial():
    harness = BootstrapHarness(*"mnopqrstu")
    dials = record_dials(harness, 5.0)
    for node in "bc":
        harness.bootstrapper.add_candidate(make_candidate(node))
    harness.bootstrapper.add_candidate(make_candidate("m"), is_seed=True)
    await asyncio.sleep(0.001)
    assert [host for _, host in dials] == ["m"]
    harness.pool.membership.handle_handshake(0.0, hello("b"), ("b", 7441), ("", 0))
    await asyncio.sleep(10 * module.JITTER_PER_MEMBER_S)
    assert [host for _, host in dials] == ["m", "c"]
    assert ("b", 7441) not in harness.bootstrapper._targets
    await harness.close()


@pytest.mark.parametrize(
    ("candidate", "is_dialed"),
    [
        (make_candidate("me"), False),
        (make_candidate("me", boot="2"), True),
        (make_candidate("b", boot=""), False),
        (make_candidate("b", "elsewhere", boot=""), True),
        (make_candidate("b", boot="2"), True),
        (make_candidate("gone"), True),
    ],
)
@in_virtual_time
async def test_candidate_is_dialed_unless_it_is_this_node_or_the_known_boot_of_a_member(candidate, is_dialed):
    harness = BootstrapHarness("b", "gone")
    harness.pool.membership.handle_leave(0.0, "gone", "1")
    dials = record_dials(harness)
    harness.bootstrapper.add_candidate(candidate)
    assert bool(harness.bootstrapper._targets) == is_dialed
    await asyncio.sleep(1)
    assert bool(dials) == is_dialed
    await harness.close()


@in_virtual_time
async def test_redials_end_once_the_candidate_has_joined_by_gossip():
    harness = BootstrapHarness()
    dials = record_dials(harness)
    harness.bootstrapper.add_candidate(make_candidate("b"))
    await asyncio.sleep(0.05)
    harness.pool.membership.handle_handshake(0.0, hello("b"), ("b", 7441), ("", 0))
    await asyncio.sleep(10)
    assert (len(dials), harness.bootstrapper._targets) == (1, {})


@pytest.mark.parametrize("is_reaped", [False, True])
@in_virtual_time
async def test_seed_is_dialed_again_only_after_its_node_has_gone(is_reaped):
    harness = BootstrapHarness("b")
    await harness.pool.serve("b")
    await harness.pool.connections.connect("b", 1.0)
    dials = record_dials(harness)
    harness.bootstrapper.add_candidate(make_candidate("b"), is_seed=True)
    await asyncio.sleep(4.5 * SEED_RECHECK_S)
    assert (harness.connected, len(dials)) == ([], 1)
    harness.pool.membership.handle_leave(0.0, "b", "1")
    harness.pool.membership.tick(1e6 if is_reaped else 0.0)
    await asyncio.sleep(SEED_RECHECK_S)
    assert dials[1][0] - dials[0][0] == pytest.approx(5 * SEED_RECHECK_S, abs=0.05)
    await harness.close()


@pytest.mark.parametrize("members", ["", "m"], ids=["dialing", "waiting"])
@in_virtual_time
async def test_evicted_candidates_and_those_of_a_closed_node_are_not_dialed(monkeypatch, members):
    monkeypatch.setattr(module, "TARGETS_MAX", 2)
    harness = BootstrapHarness(*members)
    dials = record_dials(harness)
    for node in "bcd":
        harness.bootstrapper.add_candidate(make_candidate(node))
    await asyncio.sleep(5)
    assert {host for _, host in dials} == {"c", "d"}
    harness.bootstrapper.add_candidate(make_candidate("e"))
    dials.clear()
    began = asyncio.get_running_loop().time()
    await harness.bootstrapper.close()
    assert ("d", 7441) not in harness.bootstrapper._targets
    assert asyncio.get_running_loop().time() == began
    harness.bootstrapper.add_candidate(make_candidate("f"))
    assert ("f", 7441) not in harness.bootstrapper._targets
    await asyncio.sleep(60)
    assert dials == []


@in_virtual_time
async def test_candidate_is_ignored_if_seeds_fill_the_table(monkeypatch):
    monkeypatch.setattr(module, "TARGETS_MAX", 1)
    harness = BootstrapHarness()
    dials = record_dials(harness)
    harness.bootstrapper.add_candidate(make_candidate("seed"), is_seed=True)
    harness.bootstrapper.add_candidate(make_candidate("b"))
    await asyncio.sleep(5)
    assert {host for _, host in dials} == {"seed"}
    await harness.close()


@in_virtual_time
async def test_unreachable_saved_peers_do_not_delay_other_dials():
    harness = BootstrapHarness()
    dials = record_dials(harness, 10.0)
    for number in range(16):
        harness.bootstrapper.add_candidate(make_candidate(f"{'sn'[number // 8]}{number}"), is_saved=number < 8)
    await asyncio.sleep(5)
    kinds = [host[0] for _, host in dials]
    assert (kinds.count("s"), kinds.count("n")) == (module.CONCURRENT_SAVED_DIALS_MAX, module.CONCURRENT_DIALS_MAX)
    await harness.close()


@in_virtual_time
async def test_large_fleet_is_dialed_a_few_at_a_time_but_seeds_and_returning_peers_do_not_wait():
    harness = BootstrapHarness()
    dials = record_dials(harness, 10.0)
    for number in range(40):
        harness.bootstrapper.add_candidate(make_candidate(f"s{number}"), is_saved=True)
    await asyncio.sleep(2)
    assert len(dials) == module.CONCURRENT_FLEET_DIALS_MAX
    harness.bootstrapper.add_candidate(make_candidate("seed"), is_seed=True)
    harness.bootstrapper.add_candidate(make_candidate("s39"))
    await asyncio.sleep(2)
    assert [host for _, host in dials[module.CONCURRENT_FLEET_DIALS_MAX :]] == ["seed", "s39"]
    await harness.close()


@in_virtual_time
async def test_each_new_reason_for_an_unreachable_seed_is_logged(caplog):
    errors = [OSError(113, "No route"), ValueError("bad name"), ValueError("bad name"), TimeoutError()]

    async def fail(address):
        raise errors.pop(0) if errors else TimeoutError

    caplog.set_level(logging.INFO)
    harness = BootstrapHarness()
    harness.pool.connections.dial = fail
    harness.bootstrapper.add_candidate(make_candidate("seed"), is_seed=True)
    await asyncio.sleep(10)
    assert [message.split(": ")[1] for message in caplog.messages] == ["No route", "bad name", "TimeoutError"]
    await harness.close()


@pytest.mark.parametrize(
    ("node", "is_seed", "expected"), [("me", True, ["all", "c"]), ("me", False, ["all"]), ("b", True, ["all", "c"])]
)
@in_virtual_time
async def test_other_addresses_of_a_name_are_dialed_only_for_a_seed(node, is_seed, expected):
    harness = BootstrapHarness()
    harness.pool.network.host("me").resolve = AsyncMock(
        side_effect=lambda host: ["all", "c"] if host == "all" else [host]
    )
    await harness.pool.serve(node, host="all")
    await harness.pool.connections.dial(("all", 7441))
    dials = record_dials(harness)
    harness.bootstrapper.add_candidate(make_candidate("", host="all", boot=""), is_seed=is_seed)
    await asyncio.sleep(0.15)
    assert [host for _, host in dials] == expected
    await harness.close()


@in_virtual_time
async def test_evicted_dial_does_not_remove_its_successor_at_the_same_address(monkeypatch):
    monkeypatch.setattr(module, "TARGETS_MAX", 1)
    harness = BootstrapHarness()
    harness.bootstrapper.add_candidate(make_candidate("b"))
    await asyncio.sleep(1)
    for node in "cb":
        harness.bootstrapper.add_candidate(make_candidate(node))
    await asyncio.sleep(1)
    assert list(harness.bootstrapper._targets) == [("b", 7441)]
    await harness.close()


@in_virtual_time
async def test_lone_node_keeps_dialing_a_neighbor_with_another_key():
    harness = BootstrapHarness()

    async def refuse(address):
        raise KeyMismatch

    harness.pool.connections.dial = refuse
    dials = record_dials(harness)
    harness.bootstrapper.add_candidate(make_candidate("b"))
    await asyncio.sleep(2 * GIVE_UP_AFTER_S)
    assert asyncio.get_running_loop().time() - dials[-1][0] < OTHER_KEY_TTL_S
    await harness.close()


@in_virtual_time
async def test_seeds_with_slow_names_hold_up_no_other_dial_and_then_join():
    harness = BootstrapHarness()
    harness.pool.network.host("me").resolve = lambda host: asyncio.sleep(5 if "seed" in host else 0, [host])
    await harness.pool.serve("b")
    await harness.pool.serve("seed0")
    for number in range(module.CONCURRENT_DIALS_MAX):
        harness.bootstrapper.add_candidate(make_candidate("", host=f"seed{number}", boot=""), is_seed=True)
    harness.bootstrapper.add_candidate(make_candidate("b"))
    await asyncio.sleep(1)
    assert harness.connected == ["b"]
    await asyncio.sleep(10)
    assert harness.connected == ["b", "seed0"]
    await harness.close()


@in_virtual_time
async def test_lone_node_reports_a_seed_until_its_name_resolves(caplog):
    caplog.set_level(logging.INFO)
    async with Cluster(1) as cluster:
        (node,) = cluster.nodes
        errors = [NameNotResolved("kiosk", "timed out"), *[NameNotResolved("kiosk", "unknown")] * 20]
        resolve = cluster.network.host("n0").resolve = AsyncMock(side_effect=errors)
        node.roster.add_candidate(make_candidate("", host="kiosk", boot=""), is_seed=True)
        await asyncio.sleep(10)
        (issue,) = node.status.cluster()["node"]["issues"]
        assert issue["cause"] == "it cannot reach a seed: the name kiosk did not resolve (unknown)"
        assert caplog.text.count("no node at kiosk:7441: the name kiosk did not resolve") == 1
        resolve.side_effect = lambda host: ["off"]
        await asyncio.sleep(60)
        assert not node.status.cluster()["node"]["issues"]
