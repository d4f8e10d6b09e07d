"""Tests for bounded concurrency and retries."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from typing import TYPE_CHECKING

import pytest
from edgecache.client.cli.concurrency import IN_FLIGHT_MAX, RetryPolicy, map_concurrently
from edgecache.client.errors import NoNodeAnswers, Refused

if TYPE_CHECKING:
    from edgecache import Client


class StubClient:
    """Returns or raises the given outcomes in order. `is_alive` decides whether its node responds to a probe."""

    def __init__(self, *outcomes: str | Exception, is_alive: bool = True) -> None:
        self.outcomes = list(outcomes)
        self.is_alive = is_alive

    async def request(self) -> str:
        outcome = self.outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def cluster(self) -> None:
        if not self.is_alive:
            raise NoNodeAnswers("dead")


@pytest.fixture
def retrying(monkeypatch: pytest.MonkeyPatch) -> tuple[Callable[[StubClient], RetryPolicy], list[float]]:
    """Return a factory of retry policies and a list that records their pauses, which take no time."""
    pauses: list[float] = []

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr("edgecache.client.cli.concurrency.asyncio.sleep", sleep)

    def create_policy(node: StubClient) -> RetryPolicy:
        client: Client = node  # type: ignore[assignment]
        return RetryPolicy(client)

    return create_policy, pauses


async def test_results_are_ordered_and_concurrency_is_bounded() -> None:
    in_flight = in_flight_max = 0

    async def work(number: int) -> int:
        nonlocal in_flight, in_flight_max
        in_flight += 1
        in_flight_max = max(in_flight_max, in_flight)
        for _ in range(20 - number % 20):
            await asyncio.sleep(0)
        in_flight -= 1
        return number

    assert [result async for result in map_concurrently(work, range(50))] == list(range(50))
    assert in_flight_max == IN_FLIGHT_MAX


async def test_first_error_cancels_work_in_flight() -> None:
    finished = 0

    async def work(number: int) -> None:
        nonlocal finished
        try:
            if number == 0:
                raise NoNodeAnswers("dead")
            await asyncio.Event().wait()
        finally:
            finished += 1

    async with aclosing(map_concurrently(work, range(100))) as outcomes:
        with pytest.raises(NoNodeAnswers):
            await anext(outcomes)
    assert finished == IN_FLIGHT_MAX


async def test_busy_node_is_retried_after_the_requested_delay(
    retrying: tuple[Callable[[StubClient], RetryPolicy], list[float]],
) -> None:
    create_policy, pauses = retrying
    node = StubClient(Refused(503, "its process ended", 2.0), Refused(429, "no capacity", 1.0), "features")
    assert await create_policy(node).run(node.request) == "features"
    assert pauses == [2.0, 1.0]
    node = StubClient(*[Refused(503, "its process ended", 2.0)] * 3, "too late")
    with pytest.raises(Refused, match="its process ended"):
        await create_policy(node).run(node.request)
    assert node.outcomes == ["too late"]


@pytest.mark.parametrize("refusal", [Refused(422, "no image"), Refused(503, "no encoder here", 60.0)])
async def test_permanent_refusal_is_not_retried(
    retrying: tuple[Callable[[StubClient], RetryPolicy], list[float]], refusal: Refused
) -> None:
    create_policy, pauses = retrying
    node = StubClient(refusal)
    with pytest.raises(Refused):
        await create_policy(node).run(node.request)
    assert pauses == []


async def test_timeout_on_a_live_node_is_retried(
    retrying: tuple[Callable[[StubClient], RetryPolicy], list[float]],
) -> None:
    create_policy, _ = retrying
    late = NoNodeAnswers("no answer within 30 s")
    assert await create_policy(node := StubClient(late, "features")).run(node.request) == "features"
    node = StubClient(late, late, late)
    with pytest.raises(Refused, match=r"no answer within 30 s \(504\)"):
        await create_policy(node).run(node.request)
    node = StubClient(late, is_alive=False)
    with pytest.raises(NoNodeAnswers, match="30 s"):
        await create_policy(node).run(node.request)
