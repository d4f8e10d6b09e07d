"""Tests how many uploads a bulk job has on its link."""

import asyncio

import pytest
from edgecache.client.transports.upload_limiter import INITIAL_UPLOADS, UploadLimiter
from edgecache.simulations.machines.virtual_time import in_virtual_time


@pytest.mark.parametrize(("mbit_per_s", "uploads"), [(0.25, 1), (1, 1), (5, 6), (1000, 128)])
@in_virtual_time
async def test_number_of_uploads_follows_the_bandwidth(mbit_per_s, uploads):
    limiter = UploadLimiter()
    waiting = [asyncio.ensure_future(limiter.acquire(number)) for number in range(200)]
    assert len((await asyncio.wait(waiting, timeout=1))[0]) == INITIAL_UPLOADS
    limiter.finish(1, 1_000_000, INITIAL_UPLOADS * 8 / mbit_per_s)
    limiter.release(0)
    done, pending = await asyncio.wait(waiting, timeout=1)
    assert done == set(waiting[: INITIAL_UPLOADS + uploads])
    for task in pending:
        task.cancel()
