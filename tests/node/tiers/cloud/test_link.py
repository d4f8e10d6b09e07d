"""How requests to the cloud time out and are canceled, and when an outage is logged."""

import asyncio
import logging
import random

import pytest
from edgecache.common.network.circuit_breaker import FAILURES_MAX
from edgecache.common.objectstore.base import ObjectStoreError
from edgecache.node.tiers.cloud.backend import READ_TIMEOUT_S, Operation
from edgecache.node.tiers.cloud.link import LOG_INTERVAL_S, CloudLink
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .helpers import now

# Reads


@in_virtual_time
async def test_hung_read_counts_as_reading_until_its_timeout():
    link = CloudLink(Operation.READS, now, random.Random(0))
    started, reading = now(), asyncio.ensure_future(link.read(asyncio.sleep(1000)))
    await asyncio.sleep(1)
    assert link.is_reading
    with pytest.raises(ObjectStoreError, match="no response"):
        await reading
    assert (now() - started, link.is_reading) == (pytest.approx(READ_TIMEOUT_S), False)


@in_virtual_time
async def test_canceled_read_cancels_its_request():
    reading = asyncio.ensure_future(CloudLink(Operation.READS, now, random.Random(0)).read(asyncio.sleep(1000)))
    await asyncio.sleep(1)
    reading.cancel()
    await asyncio.sleep(1)
    assert len(asyncio.all_tasks()) == 1


@in_virtual_time
async def test_outage_is_logged_when_the_breaker_opens_and_at_most_once_a_minute(caplog):
    def fail(count):
        for _ in range(count):
            link.record_failure(OSError("down"))
        return [record.levelname for record in caplog.records]

    caplog.set_level(logging.INFO)
    link = CloudLink(Operation.READS, now, random.Random(0))
    assert fail(FAILURES_MAX - 1) == []
    assert fail(1) == ["WARNING"]
    for _ in range(2):
        link.record_success()
    assert fail(FAILURES_MAX) == ["WARNING", "INFO"]
    await asyncio.sleep(LOG_INTERVAL_S)
    assert fail(1) == ["WARNING", "INFO", "WARNING"]
