"""Tests for peer selection and circuit breaking, without a network."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from types import SimpleNamespace

import pytest
from edgecache.common.network.circuit_breaker import COOLDOWN_INITIAL_S, FAILURES_MAX
from edgecache.node.members.ring import Ring
from edgecache.node.peers.cost_model import PEERS_MAX, CostModel
from edgecache.node.peers.peer_selector import LATE_FACTOR, UNSYNCED_PEERS_MAX, PeerSelector
from edgecache.node.peers.peers import Reply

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


class SelectorHarness:
    """A selector for three nodes, with a clock and responses controlled by the test."""

    def __init__(self) -> None:
        self.now = 100.0
        self.peers = StubPeers(["a", "b", "c"])
        ring = Ring(dict.fromkeys(["me", *self.peers.ids], 1 << 30), replicas=2)
        self.known = PeerSelector(
            "me",
            peers=self.peers,
            rings=SimpleNamespace(ring=lambda: ring),
            costs=CostModel(),
            rng=random.Random(1),
            now=lambda: self.now,
        )

    def answers(self, answer: Callable[[], Awaitable[Reply | None]]) -> None:
        async def get(node: str, key: bytes, timeout_s: float) -> Reply | None:
            return await answer()

        self.peers.get = get

    async def fail(self, node: str, times: int) -> None:
        self.answers(nothing)
        for _ in range(times):
            assert await self.known.get(node, KEY, 1.0) is None


async def nothing() -> Reply | None:
    return None


async def missing() -> Reply | None:
    return Reply(None)


async def never() -> Reply | None:
    return await asyncio.Future()


async def mistaken() -> Reply | None:
    raise KeyError("a fault in this node")


@pytest.fixture
def harness() -> SelectorHarness:
    return SelectorHarness()


async def test_repeated_failures_open_breaker_until_one_trial(harness: SelectorHarness) -> None:
    await harness.fail("a", FAILURES_MAX - 1)
    assert harness.known.is_available("a")
    await harness.fail("a", 1)
    assert not harness.known.is_available("a")
    assert "a" not in harness.known.unsynced_peers()
    assert harness.known.sort_by_cost(["a", "b"]) == ["b"]
    assert harness.known.sort_by_cost(["a"]) == ["a"]  # It is still used as a last resort.
    harness.now += 2 * COOLDOWN_INITIAL_S
    assert harness.known.is_available("a")
    harness.answers(never)
    trial = asyncio.ensure_future(harness.known.get("a", KEY, 1.0))
    await asyncio.sleep(0)
    assert not harness.known.is_available("a")
    trial.cancel()
    await asyncio.gather(trial, return_exceptions=True)
    assert harness.known.is_available("a")  # The trial was inconclusive, so the next caller is admitted.


async def test_trial_that_raises_admits_next_caller(harness: SelectorHarness) -> None:
    await harness.fail("a", FAILURES_MAX)
    harness.now += 2 * COOLDOWN_INITIAL_S
    harness.answers(mistaken)
    with pytest.raises(KeyError):
        await harness.known.get("a", KEY, 1.0)
    assert harness.known.is_available("a")


async def test_miss_counts_as_success(harness: SelectorHarness) -> None:
    await harness.fail("a", FAILURES_MAX - 1)
    harness.answers(missing)
    assert await harness.known.get("a", KEY, 1.0) == Reply(None)
    await harness.fail("a", FAILURES_MAX - 1)
    assert harness.known.is_available("a")


async def test_recovered_peer_is_available_immediately(harness: SelectorHarness) -> None:
    await harness.fail("a", FAILURES_MAX)
    harness.known.reset_peer("a")
    assert harness.known.is_available("a")


@pytest.mark.parametrize("is_late", [True, False])
async def test_canceled_request_fails_only_if_overdue(harness: SelectorHarness, is_late: bool) -> None:
    harness.answers(never)
    for _ in range(FAILURES_MAX):
        asked = asyncio.ensure_future(harness.known.get("a", KEY, 1.0))
        await asyncio.sleep(0)
        harness.now += LATE_FACTOR * harness.known.costs.fetch_s("a") * (1.01 if is_late else 0.9)
        asked.cancel()
        await asyncio.gather(asked, return_exceptions=True)
    assert harness.known.is_available("a") is not is_late
    assert (harness.known.costs.failure_rate(harness.now, "a") > 0) is is_late


async def test_owner_is_first_available_holder(harness: SelectorHarness) -> None:
    first, second = harness.known.rings.ring().holders(KEY)
    assert harness.known.owner(KEY) == first
    if first != "me":
        await harness.fail(first, FAILURES_MAX)
        assert harness.known.owner(KEY) == second


def test_queried_unsynced_peers_are_bounded(harness: SelectorHarness) -> None:
    harness.peers.ids = [f"{number}" for number in range(3 * UNSYNCED_PEERS_MAX)]
    assert len(harness.known.unsynced_peers(exclude=["0"])) == UNSYNCED_PEERS_MAX
    assert "0" not in harness.known.unsynced_peers(exclude=["0"])


async def test_the_number_of_known_peers_is_bounded(harness: SelectorHarness) -> None:
    harness.answers(nothing)
    for number in range(PEERS_MAX + 50):
        await harness.known.get(f"{number}", KEY, 1.0)
    assert len(harness.known._breakers) == PEERS_MAX
