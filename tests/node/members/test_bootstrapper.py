"""Tests for dialing seeds and discovered peers."""

from __future__ import annotations

import asyncio
import logging
import random
from typing import Any

import pytest
from edgecache.common.discovery.candidates import PeerCandidate
from edgecache.common.network.peer_connection import PeerConnection
from edgecache.node.members.bootstrapper import GIVE_UP_AFTER_S, SEED_RECHECK_S, TARGETS_MAX, PeerBootstrapper
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .test_connection_pool import PoolHarness


class BootstrapHarness:
    """A bootstrapper together with the peers that it has connected to."""

    def __init__(self, *members: str) -> None:
        self.room = PoolHarness(*members)
        self.met: list[str] = []
        self.meeting = PeerBootstrapper(self.room.membership, self.room.connections, random.Random(1), self._on_met)

    async def _on_met(self, link: PeerConnection) -> None:
        self.met.append(link.hello.id)

    async def close(self) -> None:
        await self.meeting.close()
        await self.room.connections.close()


def make_candidate(node: str, at: str = "", boot: str = "1") -> PeerCandidate:
    return PeerCandidate(node, boot, node, (at or node, 7441))


@in_virtual_time
async def test_candidate_is_redialed_until_first_handshake() -> None:
    door = BootstrapHarness()
    door.meeting.add_candidate(make_candidate("b"))
    await asyncio.sleep(5)
    assert door.met == []
    await door.room.serve("b")
    door.meeting.add_candidate(make_candidate("b"))
    await asyncio.sleep(1)
    door.meeting.add_candidate(make_candidate("b"))
    await asyncio.sleep(60)
    assert door.met == ["b"]
    assert len(door.room.accepted) == 1
    await door.close()


@in_virtual_time
async def test_new_address_of_member_is_recorded_without_dialing() -> None:
    door = BootstrapHarness("b")
    await door.room.serve("b", at="elsewhere")
    door.meeting.add_candidate(make_candidate("b", at="elsewhere"))
    await asyncio.sleep(60)
    assert door.room.accepted == []
    member = door.room.membership.get("b")
    assert member is not None
    assert member.alternate_addresses == [("elsewhere", 7441)]
    await door.close()


@in_virtual_time
async def test_seed_is_retried_forever_and_immediately_after_network_change(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    door = BootstrapHarness()
    door.meeting.add_candidate(make_candidate("", at="seed", boot=""), is_seed=True)
    await asyncio.sleep(2 * GIVE_UP_AFTER_S)
    assert caplog.text.count("no node at seed:7441") == 1
    await door.room.serve("b", at="seed")
    door.meeting.retry_all()
    await asyncio.sleep(0.2)
    assert door.met == ["b"]
    door.room.membership.handle_leave(asyncio.get_running_loop().time(), "b", "1")
    door.room.connections.prune(asyncio.get_running_loop().time())
    await asyncio.sleep(2 * SEED_RECHECK_S)
    assert door.met == ["b", "b"]
    await door.close()


@in_virtual_time
async def test_seed_name_may_resolve_to_this_node_and_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """The resolver returns the node's own address first, as for a multi-container service."""
    door, found = BootstrapHarness(), ["all"]

    async def look_up(host: str, port: int, **_: Any) -> list[tuple[Any, ...]]:
        assert host == "all"
        return [(0, 0, 0, "", (address, port)) for address in found]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    await door.room.serve("me", at="all")
    await door.room.serve("b")
    door.meeting.add_candidate(make_candidate("", at="all", boot=""), is_seed=True)
    await asyncio.sleep(5)
    assert door.met == []
    found.append("b")
    await asyncio.sleep(SEED_RECHECK_S)
    assert door.met == ["b"]
    accepted = len(door.room.accepted)
    await asyncio.sleep(5 * SEED_RECHECK_S)
    assert len(door.room.accepted) == accepted  # Dialing stops once a peer has joined.
    await door.close()


@in_virtual_time
async def test_candidate_flood_is_bounded_and_keeps_seed() -> None:
    door = BootstrapHarness()
    door.meeting.add_candidate(make_candidate("", at="seed", boot=""), is_seed=True)
    for number in range(2 * TARGETS_MAX):
        door.meeting.add_candidate(make_candidate(f"b{number}"))
    assert len(door.meeting._targets) == TARGETS_MAX
    assert ("seed", 7441) in door.meeting._targets
    await door.close()
