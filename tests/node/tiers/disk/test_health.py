"""A failure of the disk is logged once, and retried until it ends."""

import asyncio
import logging

import pytest
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .helpers import data, key, open_store, wait_until_written


@in_virtual_time
async def test_failure_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    directory = MemoryDirectory()
    directory.free_bytes = 0
    store = await open_store(directory)
    for number in range(20):
        store.put(key(number), data(number))
        await wait_until_written(store)
    await asyncio.sleep(100)
    assert [record.levelno for record in caplog.records].count(logging.ERROR) == 1
    await store.close()
