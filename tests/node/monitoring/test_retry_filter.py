"""The attempts of one request count once."""

import asyncio
from contextlib import suppress

import numpy as np
import pytest
from edgecache.client.errors import Refused
from edgecache.node.monitoring.retry_filter import IMAGES_MAX, RETRY_S_MAX, RetryFilter
from edgecache.protocol.errors import EncoderUnavailable

from tests.cluster import wait_until

SIDES = pytest.mark.parametrize("side", [32, 1024], ids=["upload", "lookup and upload"])


@SIDES
async def test_waiting_for_a_model_is_one_miss(node, connect, side):
    cache, image = await connect(node), np.zeros((side, side, 3), np.uint8)
    node.encoder.gate.clear()
    for number in range(4):
        attempt = asyncio.ensure_future(cache.encode(image))
        await node.encoder.called.wait()
        await wait_until(lambda number=number: node.stats.coalesced >= number)
        if number < 3:
            attempt.cancel()
            await asyncio.wait([attempt])
            await cache.fleet()  # As a command does.
    node.encoder.gate.set()
    await attempt
    assert (node.stats.requests, node.stats.misses) == (1, 1)
    assert sorted(node.monitor.report().total.lookups) == [0, 0, 0, 0, 0, 1]
    await cache.encode(image)
    assert (node.stats.requests, node.stats.misses) == (2, 1)


@SIDES
@pytest.mark.parametrize("is_cached", [False, True])
async def test_waiting_for_a_models_identity_is_one_request(node, connect, side, is_cached):
    cache, image = await connect(node), np.zeros((side, side, 3), np.uint8)
    if is_cached:
        await cache.encode(image)
    describe, loaded, waiting = node.encoder.describe, asyncio.Event(), asyncio.Semaphore(0)

    async def describe_once_loaded():
        waiting.release()
        await loaded.wait()
        return await describe()

    node.encoder.describe = describe_once_loaded
    for number in range(4):
        attempt = asyncio.ensure_future(cache.encode(image))
        await waiting.acquire()
        if number < 3:
            attempt.cancel()
            await asyncio.wait([attempt])
            await cache.fleet()
    loaded.set()
    await attempt
    assert (node.stats.requests, node.stats.misses) == (1 + is_cached, 1)


@SIDES
async def test_refused_attempts_are_one_miss(node, connect, side):
    cache, image = await connect(node), np.zeros((side, side, 3), np.uint8)
    node.encoder.error = EncoderUnavailable("loading")
    for _ in range(3):
        with pytest.raises(Refused):
            await cache.encode(image)
    node.encoder.error = None
    await cache.encode(image)
    assert (node.stats.requests, node.stats.misses) == (1, 1)


def test_concurrent_clients_all_count():
    retries = RetryFilter(lambda: 0.0)
    with retries.watch_upload(b"a", lambda: False), retries.watch_upload(b"a", lambda: False):
        assert [retries.admit(b"a", is_hit=False) for _ in range(2)] == [True, True]


@pytest.mark.parametrize(
    ("pause_s", "others", "counts"), [(1, 1, False), (RETRY_S_MAX + 1, 1, True), (1, IMAGES_MAX, True)]
)
def test_failure_is_forgotten_after_a_while_or_many_other_misses(pause_s, others, counts):
    now = 0.0
    retries = RetryFilter(lambda: now)
    with suppress(TimeoutError), retries.watch_upload(b"a", lambda: False):
        retries.admit(b"a", is_hit=False)
        raise TimeoutError
    now += pause_s
    for number in range(others):
        retries.admit(b"%d" % number, is_hit=False)
    assert retries.admit(b"a", is_hit=False) == counts
