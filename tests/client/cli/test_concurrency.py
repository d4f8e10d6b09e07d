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


class Node:
    """Answers what a test says, or raises it; and whether it lives."""

    def __init__(self, *answers: str | Exception, lives: bool = True) -> None:
        self.answers = list(answers)
        self.lives = lives

    async def ask(self) -> str:
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def cluster(self) -> None:
        if not self.lives:
            raise NoNodeAnswers("dead")


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> tuple[Callable[[Node], RetryPolicy], list[float]]:
    """Makes a Patience, whose pauses are noted and take no time."""
    pauses: list[float] = []

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr("edgecache.client.cli.concurrency.asyncio.sleep", sleep)

    def make(node: Node) -> RetryPolicy:
        client: Client = node  # type: ignore[assignment]
        return RetryPolicy(client)

    return make, pauses


async def test_results_are_ordered_and_concurrency_is_bounded() -> None:
    under_way = most = 0

    async def work(number: int) -> int:
        nonlocal under_way, most
        under_way += 1
        most = max(most, under_way)
        for _ in range(20 - number % 20):
            await asyncio.sleep(0)
        under_way -= 1
        return number

    assert [made async for made in map_concurrently(work, range(50))] == list(range(50))
    assert most == IN_FLIGHT_MAX


async def test_first_error_cancels_work_in_flight() -> None:
    ended = 0

    async def work(number: int) -> None:
        nonlocal ended
        try:
            if number == 0:
                raise NoNodeAnswers("dead")
            await asyncio.Event().wait()
        finally:
            ended += 1

    async with aclosing(map_concurrently(work, range(100))) as answers:
        with pytest.raises(NoNodeAnswers):
            await anext(answers)
    assert ended == IN_FLIGHT_MAX


async def test_busy_node_is_retried_after_the_requested_delay(
    patient: tuple[Callable[[Node], RetryPolicy], list[float]],
) -> None:
    make, pauses = patient
    node = Node(Refused(503, "its process ended", 2.0), Refused(429, "no room", 1.0), "features")
    assert await make(node).run(node.ask) == "features"
    assert pauses == [2.0, 1.0]
    node = Node(*[Refused(503, "its process ended", 2.0)] * 3, "too late")
    with pytest.raises(Refused, match="its process ended"):
        await make(node).run(node.ask)
    assert node.answers == ["too late"]


@pytest.mark.parametrize("refusal", [Refused(422, "no image"), Refused(503, "no encoder here", 60.0)])
async def test_permanent_refusal_is_not_retried(
    patient: tuple[Callable[[Node], RetryPolicy], list[float]], refusal: Refused
) -> None:
    make, pauses = patient
    node = Node(refusal)
    with pytest.raises(Refused):
        await make(node).run(node.ask)
    assert pauses == []


async def test_timeout_on_a_live_node_is_retried(
    patient: tuple[Callable[[Node], RetryPolicy], list[float]],
) -> None:
    make, _ = patient
    late = NoNodeAnswers("no answer within 30 s")
    assert await make(node := Node(late, "features")).run(node.ask) == "features"
    node = Node(late, late, late)
    with pytest.raises(Refused, match=r"no answer within 30 s \(504\)"):
        await make(node).run(node.ask)
    node = Node(late, lives=False)
    with pytest.raises(NoNodeAnswers, match="30 s"):
        await make(node).run(node.ask)
