"""Simultaneous and repeated calls of a cached function or module compute each input once."""

import asyncio
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import edgecache
import numpy as np
import pytest
from edgecache import SyncClient
from edgecache.client.read_through import single_flight
from edgecache.client.read_through.single_flight import Flight
from edgecache.client.transports.http import HttpTransport
from edgecache.client.transports.socket import SocketTransport
from edgecache.compat import aio
from edgecache.integrations.plain_functions import store as function_store

from tests.spies import watch

from ..shared_node import url as url

TIMEOUT_S = 30


@pytest.fixture
def wrap(url, request, monkeypatch):
    """Provide `wrap(function)`. Each wrapper has its own client, like a separate process."""
    for name in ("FIRST_WAIT_S", "FIRST_LOCAL_WAIT_S", "FIRST_COMPUTE_S", "WAIT_MARGIN_S", "_CLAIM_BUDGET_S"):
        monkeypatch.setattr(single_flight, name, TIMEOUT_S)
    monkeypatch.setattr("edgecache.client.read_through.read_through.FETCH_TIMEOUT_MIN_S", TIMEOUT_S)
    name = "".join(filter(str.isalnum, request.node.name))[-40:]
    with ExitStack() as stack:

        def wrap(function, **options):
            names = {} if hasattr(function, "forward") else {"name": name, "version": "1"}
            return edgecache.cached(function, client=stack.enter_context(SyncClient(url)), **names, **options)

        yield wrap


@pytest.fixture
def waiters(monkeypatch):
    """A semaphore that is released whenever a call begins to wait."""
    semaphore = threading.Semaphore(0)
    for name in "wait", "wait_async":
        watch(monkeypatch, Flight, name).side_effect = lambda flight: semaphore.release()
    return semaphore


@pytest.mark.parametrize("clients", [1, 2])
@pytest.mark.parametrize("fails", [False, True], ids=["result", "error"])
def test_simultaneous_calls_share_a_result_but_not_an_error(wrap, waiters, clients, fails):
    runs = []

    def embed(text):
        runs.append(text)
        if len(runs) == 1:
            assert all(waiters.acquire(timeout=TIMEOUT_S) for _ in range(3))
            if fails:
                raise KeyError(text)
        return np.ones(4)

    wrappers = [wrap(embed, ignore=["runs", "waiters"]) for _ in range(clients)]
    with ThreadPoolExecutor(4) as pool:
        calls = [pool.submit(wrappers[index % clients], "text") for index in range(4)]
    results = [call.result() for call in calls if not isinstance(call.exception(), KeyError)]
    assert (len(runs), len(results)) == (1 + fails, 4 - fails)
    assert not np.shares_memory(results[0], results[1])


async def test_waiting_tasks_do_not_exhaust_the_thread_pool(wrap, waiters):
    runs = []

    async def embed(text):
        runs.append(text)
        for _ in range(39):
            assert await asyncio.to_thread(waiters.acquire, timeout=TIMEOUT_S)
        return 1

    embed = wrap(embed)
    assert await asyncio.gather(*(embed("text") for _ in range(40))) == [1] * 40
    assert len(runs) == 1


async def test_canceled_task_releases_its_claim(wrap):
    is_running = asyncio.Event()

    async def embed(_):
        if not is_running.is_set():
            is_running.set()
            await asyncio.Event().wait()
        return 1

    first, second = wrap(embed), wrap(embed)
    task = asyncio.ensure_future(first("text"))
    await is_running.wait()
    task.cancel()
    assert await aio.wait_for(asyncio.gather(first("text"), second("text")), TIMEOUT_S / 2) == [1, 1]


@pytest.mark.parametrize("clients", [1, 2])
def test_hung_call_delays_others_only_for_their_budget(wrap, monkeypatch, clients):
    is_running, may_end = threading.Event(), threading.Event()

    def embed(_):
        if not is_running.is_set():
            is_running.set()
            return may_end.wait(TIMEOUT_S)
        return "second"

    wrappers = [wrap(embed) for _ in range(clients)]
    with ThreadPoolExecutor(1) as pool:
        hung = pool.submit(wrappers[0], "text")
        assert is_running.wait(TIMEOUT_S)
        for name in ("FIRST_WAIT_S", "FIRST_LOCAL_WAIT_S"):
            monkeypatch.setattr(single_flight, name, 0.05)
        assert wrappers[-1]("text") == "second"
        may_end.set()
    assert hung.result() is True


@pytest.mark.parametrize("clients", [1, 2])
def test_overlapping_batches_compute_each_input_once(wrap, clients):
    runs, is_running, both_run = Counter(), threading.Event(), threading.Barrier(2)

    def embed(numbers):
        runs.update(numbers)
        is_running.set()
        both_run.wait(TIMEOUT_S)
        return [-number for number in numbers]

    wrappers = [wrap(embed, batched=True) for _ in range(clients)]
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(wrappers[0], [1, 2, 1, 3])
        assert is_running.wait(TIMEOUT_S)
        assert wrappers[-1]([4, 3, 2, 4]) == [-4, -3, -2, -4]
    assert (first.result(), runs) == ([-1, -2, -1, -3], Counter([1, 2, 3, 4]))


def test_repeats_of_an_uncacheable_result_are_computed_in_one_more_run(wrap):
    runs = []
    embed = wrap(lambda texts: runs.append(len(texts)) or [object() for _ in texts], batched=True)
    assert (len(embed(["text"] * 5)), runs) == (5, [1, 4])


@pytest.mark.parametrize("clients", [1, 2])
def test_simultaneous_calls_with_options_agree_on_the_secret_of_their_image(wrap, monkeypatch, clients):
    runs, both_miss, threads = [], threading.Barrier(2), set()

    def meet_before_first_claim(*_):
        if threading.get_ident() not in threads:
            threads.add(threading.get_ident())
            both_miss.wait(TIMEOUT_S)

    watch(monkeypatch, Flight, "complete").side_effect = meet_before_first_claim
    monkeypatch.setattr(function_store, "_SECRET_LEASE_S", TIMEOUT_S)
    monkeypatch.setattr(single_flight, "LEASED_COMPUTE_MIN_S", 0.0)  # Otherwise so fast a function takes no lease.
    wrappers = [wrap(lambda image, size: runs.append(size) or size) for _ in range(clients)]
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda embed: embed(np.zeros((8, 8, 3), np.uint8), 224), [wrappers[0], wrappers[-1]]))
    assert (runs, len(threads)) == ([224], 2)


def test_full_table_stops_coalescing(monkeypatch):
    monkeypatch.setattr(single_flight, "FLIGHTS_MAX", 1)
    table = single_flight.FlightTable()
    assert [table.join((digest, "model", "1"))[1] for digest in b"aabb"] == [True, False, True, True]


def test_new_batch_takes_three_round_trips(wrap, monkeypatch):
    embed, sent = wrap(lambda numbers: np.ones((len(numbers), 768), np.float32), batched=True), []
    embed([-1])
    client = embed._edgecache._client
    client.stats()  # This flushes the queue.
    for cls, name in ((SocketTransport, "send_blocking"), (SocketTransport, "send"), (HttpTransport, "request")):
        send = getattr(cls, name)
        monkeypatch.setattr(cls, name, lambda *args, send=send, **kw: sent.append(args[1]) or send(*args, **kw))
    monkeypatch.setattr(single_flight, "LEASED_COMPUTE_MIN_S", 0)
    embed(list(range(32)))
    client._runner.writes.flush()
    assert [type(message).__name__ for message in sent] == ["ClientBatchGet", "ClientClaim", "ClientPut"]
