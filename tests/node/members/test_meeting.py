"""Tests for dialing seeds and discovered peers."""

from __future__ import annotations

import asyncio
import logging
import random
from typing import Any

import pytest
from edgecache.common.discovery.sightings import Sighting
from edgecache.common.network.link import Link
from edgecache.node.members.meeting import GIVE_UP_AFTER_S, SEED_CHECKED_S, STRANGERS_MAX, Meeting
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .test_links import Room


class Door:
    """A bootstrapper together with the peers that it has connected to."""

    def __init__(self, *members: str) -> None:
        self.room = Room(*members)
        self.met: list[str] = []
        self.meeting = Meeting(self.room.membership, self.room.links, random.Random(1), self._on_met)

    async def _on_met(self, link: Link) -> None:
        self.met.append(link.hello.id)

    async def close(self) -> None:
        await self.meeting.close()
        await self.room.links.close()


def sighting(node: str, at: str = "", boot: str = "1") -> Sighting:
    return Sighting(node, boot, node, (at or node, 7441))


@in_virtual_time
async def test_candidate_is_redialed_until_first_handshake() -> None:
    door = Door()
    door.meeting.sighted(sighting("b"))
    await asyncio.sleep(5)
    assert door.met == []
    await door.room.serve("b")
    door.meeting.sighted(sighting("b"))
    await asyncio.sleep(1)
    door.meeting.sighted(sighting("b"))
    await asyncio.sleep(60)
    assert door.met == ["b"]
    assert len(door.room.accepted) == 1
    await door.close()


@in_virtual_time
async def test_new_address_of_member_is_recorded_without_dialing() -> None:
    door = Door("b")
    await door.room.serve("b", at="elsewhere")
    door.meeting.sighted(sighting("b", at="elsewhere"))
    await asyncio.sleep(60)
    assert door.room.accepted == []
    member = door.room.membership.get("b")
    assert member is not None
    assert member.elsewhere == [("elsewhere", 7441)]
    await door.close()


@in_virtual_time
async def test_seed_is_retried_forever_and_immediately_after_network_change(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    door = Door()
    door.meeting.sighted(sighting("", at="seed", boot=""), is_seed=True)
    await asyncio.sleep(2 * GIVE_UP_AFTER_S)
    assert caplog.text.count("no node at seed:7441") == 1
    await door.room.serve("b", at="seed")
    door.meeting.look_again()
    await asyncio.sleep(0.2)
    assert door.met == ["b"]
    door.room.membership.left(asyncio.get_running_loop().time(), "b", "1")
    door.room.links.tidy(asyncio.get_running_loop().time())
    await asyncio.sleep(2 * SEED_CHECKED_S)
    assert door.met == ["b", "b"]
    await door.close()


@in_virtual_time
async def test_seed_name_may_resolve_to_this_node_and_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """The resolver returns the node's own address first, as for a multi-container service."""
    door, found = Door(), ["all"]

    async def look_up(host: str, port: int, **_: Any) -> list[tuple[Any, ...]]:
        assert host == "all"
        return [(0, 0, 0, "", (address, port)) for address in found]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    await door.room.serve("me", at="all")
    await door.room.serve("b")
    door.meeting.sighted(sighting("", at="all", boot=""), is_seed=True)
    await asyncio.sleep(5)
    assert door.met == []
    found.append("b")
    await asyncio.sleep(SEED_CHECKED_S)
    assert door.met == ["b"]
    accepted = len(door.room.accepted)
    await asyncio.sleep(5 * SEED_CHECKED_S)
    assert len(door.room.accepted) == accepted  # Dialing stops once a peer has joined.
    await door.close()


@in_virtual_time
async def test_candidate_flood_is_bounded_and_keeps_seed() -> None:
    door = Door()
    door.meeting.sighted(sighting("", at="seed", boot=""), is_seed=True)
    for number in range(2 * STRANGERS_MAX):
        door.meeting.sighted(sighting(f"b{number}"))
    assert len(door.meeting._strangers) == STRANGERS_MAX
    assert ("seed", 7441) in door.meeting._strangers
    await door.close()
