"""Tests for the owner's side of encode leases, without a network."""

from __future__ import annotations

import asyncio
import time

import pytest
from edgecache.compat import aio
from edgecache.node.peers.peers import LeaseBusy, LeaseGrant
from edgecache.node.peers.work_sharing import lease_coordinator
from edgecache.protocol import messages, payload
from edgecache.protocol.messages import Await, Claim, Done, Found, Missing, Release

from tests.fakes import FakeTier
from tests.node.api.binary.helpers import PEER, ResponderHarness, features

LATE_MS = 20
LONG_S = 10.0


@pytest.fixture
async def harness(cluster) -> ResponderHarness:
    return ResponderHarness(await cluster.start(disk=FakeTier()))


def claim(harness: ResponderHarness, key: bytes) -> messages.Message:
    return harness.respond(Claim(key, 60)).message


async def test_a_claim_for_existing_features_returns_them(harness: ResponderHarness) -> None:
    (stored,) = harness.store_images(b"a")
    assert isinstance(harness.respond(Claim(stored.key.packed, 60)).message, Found)


async def test_the_first_claim_gets_the_lease_and_the_next_an_expected_time(harness: ResponderHarness) -> None:
    key = features(b"a").key.packed
    assert claim(harness, key) == messages.Granted(250)
    assert claim(harness, key) == messages.Granted(250)  # the same peer
    leased = harness.node.leases.claim(key, "another", 0.06)
    assert isinstance(leased, LeaseBusy)
    assert leased.expected_s == pytest.approx(0.06, abs=0.02)


async def test_a_waiting_node_gets_the_features_when_they_are_put(harness: ResponderHarness) -> None:
    entry = features(b"a")
    claim(harness, entry.key.packed)
    waiting = asyncio.ensure_future(harness.respond_later(Await(entry.key.packed, 10_000)))
    await asyncio.sleep(0)
    assert harness.respond(messages.Put(0), entry.data).message == Done(1)
    response = await aio.wait_for(waiting, LONG_S)
    assert isinstance(response.message, Found)
    assert payload.parse(bytes(response.blob[0]), entry.key.packed).key == entry.key


@pytest.mark.parametrize("ending", ["release", "gone"])
async def test_waiter_is_woken_when_lease_ends(harness: ResponderHarness, ending: str) -> None:
    key = features(b"a").key.packed
    claim(harness, key)
    waiting = asyncio.ensure_future(harness.respond_later(Await(key, 10_000)))
    await asyncio.sleep(0)
    if ending == "release":
        assert harness.respond(Release(key)).message == Done(1)
    else:
        harness.node.leases.revoke_all(PEER.id)
    assert (await aio.wait_for(waiting, LONG_S)).message == Missing()
    assert isinstance(harness.node.leases.claim(key, "another", 0.06), LeaseGrant)


async def test_only_its_holder_can_release_a_lease(harness: ResponderHarness) -> None:
    key = features(b"a").key.packed
    harness.node.leases.claim(key, "another", 0.06)
    assert harness.respond(Release(key)).message == Done(0)
    assert isinstance(harness.node.leases.claim(key, "a third", 0.06), LeaseBusy)


async def test_waiter_gets_response_before_its_timeout(harness: ResponderHarness) -> None:
    key = features(b"a").key.packed
    claim(harness, key)
    started_at = time.monotonic()
    assert (await harness.respond_later(Await(key, LATE_MS))).message == Missing()
    assert time.monotonic() - started_at < LONG_S


async def test_wait_without_lease_returns_immediately(harness: ResponderHarness) -> None:
    assert (await aio.wait_for(harness.respond_later(Await(bytes(64), 10**6)), LONG_S)).message == Missing()


async def test_waiters_are_bounded(harness: ResponderHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_coordinator, "WAITING_MAX", 1)
    key = features(b"a").key.packed
    claim(harness, key)
    first = asyncio.ensure_future(harness.respond_later(Await(key, 10_000)))
    await asyncio.sleep(0)
    assert (await aio.wait_for(harness.respond_later(Await(key, 10**6)), LONG_S)).message == Missing()
    harness.node.leases.revoke_all(PEER.id)
    await first
