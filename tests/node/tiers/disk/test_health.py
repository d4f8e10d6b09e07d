"""A failure of the disk is logged once, and retried until it ends."""

import asyncio
import errno
import logging

import pytest
from edgecache.node.tiers.disk.health import GROW, RETRY_S, DiskHealth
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


@pytest.mark.parametrize(
    ("action", "code", "can_overwrite"),
    [(GROW, errno.ENOSPC, True), (GROW, errno.EIO, False), ("be written to", errno.ENOSPC, False)],
)
def test_failed_disk_accepts_overwrites_only_if_it_just_lacks_space_to_grow(action, code, can_overwrite):
    health = DiskHealth(lambda: 0.0)
    health.record_failure(action, OSError(code, "failed"))
    assert health.can_overwrite == can_overwrite
    health.record_crash(RuntimeError())
    assert not health.can_overwrite


def test_further_failures_do_not_postpone_the_retry():
    now = 0.0
    health = DiskHealth(lambda: now)
    for _ in range(2):
        health.record_failure(GROW, OSError(errno.ENOSPC, "full"))
        assert not health.is_retry_due
        now += RETRY_S / 2
    assert health.is_retry_due
    health.record_success()
    assert (health.error, health.is_full, health.is_retry_due) == (None, False, False)
