"""Tests for the probe and gossip loop, including recovery from errors."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from edgecache.node.members.prober import PROBE_INTERVAL_S
from edgecache.node.members.swim_driver import SwimDriver
from edgecache.protocol import datagrams, messages
from edgecache.protocol.datagrams import Probe, ProbeAck, Suspected
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .test_roster import RosterHarness


class StubPeer:
    """A stub peer that records probes and acknowledges them."""

    def __init__(self, *, is_silent: bool = False) -> None:
        self.probes: list[float] = []
        self.rumors: list[Any] = []
        self.socket: Any = None
        self._is_silent = is_silent

    def receive(self, data: bytes, address: tuple[str, int]) -> None:
        said, rumors, _ = datagrams.decode_datagram(data)
        self.rumors += [datagrams.decode_rumor(rumor) for rumor in rumors]
        if isinstance(said, Probe):
            self.probes.append(asyncio.get_running_loop().time())
            if not self._is_silent:
                self.socket.send(datagrams.encode_datagram(ProbeAck(said.number, said.digest, 0), []), address)


async def with_member(*, is_silent: bool = False) -> tuple[RosterHarness, StubPeer]:
    """Start a node whose only peer is `a`."""
    room, ear = RosterHarness(), StubPeer(is_silent=is_silent)
    ear.socket = await room.network.host("a").bind_datagrams(ear.receive, ("a", 7441))
    await room.roster.listen(("me", 7441))
    room.roster.merge_state(messages.State([messages.Member("a", "b", "a", "a", 7441)], [], []))
    return room, ear


@in_virtual_time
async def test_member_is_probed_every_second_and_round_trip_recorded() -> None:
    room, ear = await with_member()
    await asyncio.sleep(10.5 * PROBE_INTERVAL_S)
    assert len(ear.probes) >= 10
    assert room.follows.heard.count("a answered") >= 10
    await room.roster.close()


@in_virtual_time
async def test_unresponsive_member_is_suspected_and_notified_first() -> None:
    room, ear = await with_member(is_silent=True)
    await asyncio.sleep(5 * PROBE_INTERVAL_S)
    assert "a is away" in room.follows.heard
    assert any(isinstance(rumor, Suspected) and rumor.id == "a" for rumor in ear.rumors)
    await room.roster.close()


@in_virtual_time
async def test_loop_continues_after_failed_round(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    room, ear = await with_member()
    await asyncio.sleep(3 * PROBE_INTERVAL_S)
    send, is_broken = SwimDriver._send, True

    def fail(self: SwimDriver, *what: Any) -> None:
        if is_broken:
            raise ValueError("socket family mismatch")
        send(self, *what)

    monkeypatch.setattr(SwimDriver, "_send", fail)
    await asyncio.sleep(10 * PROBE_INTERVAL_S)
    assert len([record for record in caplog.records if "retrying in the next round" in record.message]) == 1
    is_broken, heard = False, len(ear.probes)
    await asyncio.sleep(30 * PROBE_INTERVAL_S)  # The failures degrade local health, which temporarily slows probing.
    assert len(ear.probes) > heard + 9
    await room.roster.close()
