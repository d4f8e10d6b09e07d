"""The sliding window keeps results in order, and bounds the calls in flight by number, size and latency."""

import asyncio
from contextlib import aclosing

import pytest
from edgecache.client.errors import NoNodeAnswers
from edgecache.common.concurrency_window import IN_FLIGHT_MAX, IN_FLIGHT_MIN, LOOKAHEAD_WINDOWS, SlidingWindow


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

    assert [result async for result in SlidingWindow().map(work, range(50))] == list(range(50))
    assert in_flight_max == IN_FLIGHT_MIN


async def test_slow_call_does_not_hold_up_the_next_ones_until_the_lookahead_is_full() -> None:
    started: list[int] = []

    async def work(number: int) -> int:
        started.append(number)
        for _ in range(0 if number else 1000):
            await asyncio.sleep(0)
        return len(started)

    results = [result async for result in SlidingWindow().map(work, range(100))]
    assert (results[0], len(results)) == (LOOKAHEAD_WINDOWS * IN_FLIGHT_MIN, 100)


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

    async with aclosing(SlidingWindow().map(work, range(100))) as outcomes:
        with pytest.raises(NoNodeAnswers):
            await anext(outcomes)
    assert finished == IN_FLIGHT_MIN


def test_window_follows_the_node_until_calls_near_their_timeout():
    window, sizes = SlidingWindow(), []
    for suggested, timeout_share in (20, 0.1), (10_000, 0.1), (30, 0.1), (30, 0.6), (-1, 0.1):
        for _ in range(200):
            window.adapt(suggested, timeout_share=timeout_share)
        sizes.append(window.size)
    assert sizes == [20, IN_FLIGHT_MAX, 30, IN_FLIGHT_MIN, IN_FLIGHT_MIN]


async def test_bytes_in_flight_are_bounded_and_a_larger_call_runs_alone():
    window, in_flight = SlidingWindow(), []
    window.adapt(IN_FLIGHT_MIN, nbytes=100)

    async def work(nbytes):
        in_flight.append(nbytes)
        total = sum(in_flight)
        await asyncio.sleep(0)
        in_flight.remove(nbytes)
        return total

    assert [total async for total in window.map(work, [40, 40, 40, 1000, 10], int)] == [40, 80, 40, 1000, 10]
