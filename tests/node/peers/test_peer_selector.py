"""Tests for peer selection and circuit breaking, without a network."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from types import SimpleNamespace

import pytest
from edgecache.common.network.circuit_breaker import COOLDOWN_INITIAL_S, FAILURES_MAX
from edgecache.node.peers.cost_model import PEERS_MAX, CostModel
from edgecache.node.peers.peer_selector import UNSYNCED_PEERS_MAX, PeerSelector
from edgecache.node.peers.peers import Reply
from edgecache.node.ring.ring import Ring

KEY = b"k" * 64


class StubPeers:
    """Healthy peers whose key lists are unknown. Tests assign `get`."""

    def __init__(self, ids: list[str]) -> None:
        self.ids = ids

    def unsynced_peers(self) -> list[str]:
        return self.ids

    def is_healthy(self, node: str) -> bool:
        return True

    def is_sending(self, node: str) -> bool:
        return False

    def is_receiving(self, node: str) -> bool:
        return False


class SelectorHarness:
    """A selector for three nodes, with a clock and responses controlled by the test."""

    def __init__(self) -> None:
        self.now = 100.0
        self.peers = StubPeers(["a", "b", "c"])
        ring = Ring(dict.fromkeys(["me", *self.peers.ids], 1 << 30), replicas=2)
        self.selector = PeerSelector(
            "me",
            peers=self.peers,
            rings=SimpleNamespace(ring=lambda: ring),
            costs=CostModel(),
            rng=random.Random(1),
            now=lambda: self.now,
        )

    def respond_with(self, respond: Callable[[], Awaitable[Reply | None]]) -> None:
        async def get(node: str, key: bytes, timeout_s: float) -> Reply | None:
            return await respond()

        self.peers.get = get

    async def fail(self, node: str, times: int) -> None:
        self.respond_with(no_response)
        for _ in range(times):
            assert await self.selector.get(node, KEY, 1.0) is None


async def no_response() -> Reply | None:
    return None


async def missing() -> Reply | None:
    return Reply(None)


async def never() -> Reply | None:
    return await asyncio.Future()


async def raise_error() -> Reply | None:
    raise KeyError("a fault in this node")


@pytest.fixture
def harness() -> SelectorHarness:
    return SelectorHarness()


async def test_repeated_failures_open_breaker_until_one_trial(harness: SelectorHarness) -> None:
    await harness.fail("a", FAILURES_MAX - 1)
    assert harness.selector.is_available("a")
    await harness.fail("a", 1)
    assert not harness.selector.is_available("a")
    assert "a" not in harness.selector.unsynced_peers()
    assert harness.selector.sort_by_cost(["a", "b"]) == ["b"]
    assert harness.selector.sort_by_cost(["a"]) == ["a"]  # It is still used as a last resort.
    harness.now += 2 * COOLDOWN_INITIAL_S
    assert harness.selector.is_available("a")
    harness.respond_with(never)
    trial = asyncio.ensure_future(harness.selector.get("a", KEY, 1.0))
    await asyncio.sleep(0)
    assert not harness.selector.is_available("a")
    trial.cancel()
    await asyncio.gather(trial, return_exceptions=True)
    assert harness.selector.is_available("a")  # The trial was inconclusive, so the next caller is admitted.


async def test_trial_that_raises_admits_next_caller(harness: SelectorHarness) -> None:
    await harness.fail("a", FAILURES_MAX)
    harness.now += 2 * COOLDOWN_INITIAL_S
    harness.respond_with(raise_error)
    with pytest.raises(KeyError):
        await harness.selector.get("a", KEY, 1.0)
    assert harness.selector.is_available("a")


async def test_miss_counts_as_success(harness: SelectorHarness) -> None:
    await harness.fail("a", FAILURES_MAX - 1)
    harness.respond_with(missing)
    assert await harness.selector.get("a", KEY, 1.0) == Reply(None)
    await harness.fail("a", FAILURES_MAX - 1)
    assert harness.selector.is_available("a")


async def test_recovered_peer_is_available_immediately(harness: SelectorHarness) -> None:
    await harness.fail("a", FAILURES_MAX)
    harness.selector.reset_peer("a")
    assert harness.selector.is_available("a")


async def test_timeout_behind_an_advancing_upload_is_no_failure(harness: SelectorHarness) -> None:
    harness.peers.is_receiving = lambda node: True
    await harness.fail("a", FAILURES_MAX)
    assert harness.selector.is_available("a")


@pytest.mark.parametrize("is_sending", [True, False])
async def test_canceled_request_is_timed_but_is_no_failure(harness: SelectorHarness, is_sending: bool) -> None:
    harness.peers.is_sending = lambda node: is_sending
    harness.respond_with(never)
    for _ in range(FAILURES_MAX):
        pending = asyncio.ensure_future(harness.selector.get("a", KEY, 1.0))
        await asyncio.sleep(0)
        harness.now += 0.5
        pending.cancel()
        await asyncio.gather(pending, return_exceptions=True)
    assert harness.selector.is_available("a")
    assert harness.selector.costs.failure_rate(harness.now, "a") == 0
    assert harness.selector.costs.recent_fetch_s(harness.now, "a", KEY) == 0.5


async def test_owner_is_first_available_holder(harness: SelectorHarness) -> None:
    first, second = harness.selector.rings.ring().replicas_of(KEY)
    assert harness.selector.owner(KEY) == first
    if first != "me":
        await harness.fail(first, FAILURES_MAX)
        assert harness.selector.owner(KEY) == second


def test_queried_unsynced_peers_are_bounded(harness: SelectorHarness) -> None:
    harness.peers.ids = [f"{number}" for number in range(3 * UNSYNCED_PEERS_MAX)]
    assert len(harness.selector.unsynced_peers(exclude=["0"])) == UNSYNCED_PEERS_MAX
    assert "0" not in harness.selector.unsynced_peers(exclude=["0"])


async def test_the_number_of_known_peers_is_bounded(harness: SelectorHarness) -> None:
    harness.respond_with(no_response)
    for number in range(PEERS_MAX + 50):
        await harness.selector.get(f"{number}", KEY, 1.0)
    assert len(harness.selector._breakers) == PEERS_MAX
