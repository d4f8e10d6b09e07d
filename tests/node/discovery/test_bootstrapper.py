"""Tests for dialing seeds and discovered peers."""

from __future__ import annotations

import asyncio
import logging
import random
from typing import Any

import pytest
from edgecache.common.discovery.candidates import PeerCandidate
from edgecache.common.network.peer_connection import PeerConnection
from edgecache.node.discovery.bootstrapper import GIVE_UP_AFTER_S, SEED_RECHECK_S, TARGETS_MAX, PeerBootstrapper
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .test_connection_pool import PoolHarness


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
async def test_seed_name_may_resolve_to_this_node_and_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """The resolver returns the node's own address first, as for a multi-container service."""
    harness, resolved = BootstrapHarness(), ["all"]

    async def getaddrinfo(host: str, port: int, **_: Any) -> list[tuple[Any, ...]]:
        assert host == "all"
        return [(0, 0, 0, "", (address, port)) for address in resolved]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo)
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
async def test_candidate_flood_is_bounded_and_keeps_seed() -> None:
    harness = BootstrapHarness()
    harness.bootstrapper.add_candidate(make_candidate("", host="seed", boot=""), is_seed=True)
    for number in range(2 * TARGETS_MAX):
        harness.bootstrapper.add_candidate(make_candidate(f"b{number}"))
    assert len(harness.bootstrapper._targets) == TARGETS_MAX
    assert ("seed", 7441) in harness.bootstrapper._targets
    await harness.close()
