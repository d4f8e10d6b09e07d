"""Tests for the owner's side of encode leases, without a network."""

from __future__ import annotations

import asyncio
import time

import pytest
from edgecache.compat import aio
from edgecache.node.peers import lease_coordinator
from edgecache.node.peers.lease_table import LeaseBusy, LeaseGrant
from edgecache.protocol import messages, payload
from edgecache.protocol.messages import Await, Claim, Done, Found, Missing, Release

from ..serving.test_responder import PEER, Room, features

LATE_MS = 20
LONG_S = 10.0


@pytest.fixture
def room() -> Room:
    return Room()


def claim(room: Room, key: bytes) -> messages.Message:
    return room.ask(Claim(key, 60)).message


async def test_a_claim_for_existing_features_returns_them(room: Room) -> None:
    (held,) = room.holds(b"a")
    assert isinstance(room.ask(Claim(held.key.packed, 60)).message, Found)


async def test_the_first_claim_gets_the_lease_and_the_next_an_expected_time(room: Room) -> None:
    key = features(b"a").key.packed
    assert claim(room, key) == messages.Granted(120)
    assert claim(room, key) == messages.Granted(120)  # the same peer
    leased = room.node.leases.claim(key, "another", 0.06)
    assert isinstance(leased, LeaseBusy)
    assert leased.expected_s == pytest.approx(0.06, abs=0.02)


async def test_a_waiting_node_gets_the_features_when_they_are_put(room: Room) -> None:
    given = features(b"a")
    claim(room, given.key.packed)
    waiting = asyncio.ensure_future(room.ask_later(Await(given.key.packed, 10_000)))
    await asyncio.sleep(0)
    assert room.ask(messages.Put(0), given.data).message == Done(1)
    answer = await aio.wait_for(waiting, LONG_S)
    assert isinstance(answer.message, Found)
    assert payload.parse(bytes(answer.blob[0]), given.key.packed).key == given.key


@pytest.mark.parametrize("how", ["release", "gone"])
async def test_waiter_is_woken_when_lease_ends(room: Room, how: str) -> None:
    key = features(b"a").key.packed
    claim(room, key)
    waiting = asyncio.ensure_future(room.ask_later(Await(key, 10_000)))
    await asyncio.sleep(0)
    if how == "release":
        assert room.ask(Release(key)).message == Done(1)
    else:
        room.node.leases.revoke_all(PEER.id)
    assert (await aio.wait_for(waiting, LONG_S)).message == Missing()
    assert isinstance(room.node.leases.claim(key, "another", 0.06), LeaseGrant)


async def test_only_its_holder_can_release_a_lease(room: Room) -> None:
    key = features(b"a").key.packed
    room.node.leases.claim(key, "another", 0.06)
    assert room.ask(Release(key)).message == Done(0)
    assert isinstance(room.node.leases.claim(key, "a third", 0.06), LeaseBusy)


async def test_waiter_gets_response_before_its_timeout(room: Room) -> None:
    key = features(b"a").key.packed
    claim(room, key)
    began = time.monotonic()
    assert (await room.ask_later(Await(key, LATE_MS))).message == Missing()
    assert time.monotonic() - began < LONG_S


async def test_wait_without_lease_returns_immediately(room: Room) -> None:
    assert (await aio.wait_for(room.ask_later(Await(bytes(64), 10**6)), LONG_S)).message == Missing()


async def test_waiters_are_bounded(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_coordinator, "WAITING_MAX", 1)
    key = features(b"a").key.packed
    claim(room, key)
    first = asyncio.ensure_future(room.ask_later(Await(key, 10_000)))
    await asyncio.sleep(0)
    assert (await aio.wait_for(room.ask_later(Await(key, 10**6)), LONG_S)).message == Missing()
    room.node.leases.revoke_all(PEER.id)
    await first
