"""Expiry when the clock jumps or entries are dated in the future."""

import asyncio
from unittest.mock import Mock

from edgecache.node.ordering.age_limit import UNDATED
from edgecache.node.validity.expiry import CLOCK_CHECK_S
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .helpers import AGE_S, WALL_S, Device, device_with_disk, entry


@in_virtual_time
async def test_sweep_of_postdated_entries_finds_them_on_disk():
    device = await device_with_disk(max_age_s=AGE_S)
    device.put(entry(0, age_s=-5), entry(1, age_s=-15), is_in_memory=False)
    await device.store.flush()
    prefilter = device.sweeper.expiry.expire(includes_postdated=True).prefilter
    assert [prefilter(0, WALL_S + later_s) for later_s in (-5, 5, 15)] == [False, False, True]
    assert await device.remaining() == [0]


@in_virtual_time
async def test_entries_deleted_at_startup_are_counted_in_the_log(caplog):
    caplog.set_level("INFO", "edgecache.node.validity")
    device = await device_with_disk(max_age_s=AGE_S)
    device.put(entry(0), entry(1, age_s=int(2 * AGE_S)), entry(2, age_s=WALL_S), is_in_memory=False)
    await device.store.flush()
    for _ in range(2):
        await device.sweeper.check_disk()
        assert await device.remaining() == [0, 2]
    assert caplog.messages == ["--max-age deleted 1 of the stored entries as too old"]


@in_virtual_time
async def test_sweeps_pass_over_undated_entries_until_they_expire():
    device = await device_with_disk(max_age_s=AGE_S)
    device.put(entry(0, age_s=WALL_S), is_in_memory=False)
    await device.store.flush()
    for remaining in [0], []:
        assert device.sweeper.expiry.expire().prefilter(0, UNDATED) == (not remaining)
        assert await device.remaining() == remaining
        await asyncio.sleep(AGE_S)


@in_virtual_time
async def test_clock_that_jumps_is_noticed_within_a_second_however_long_the_age_limit():
    device = Device(max_age_s=1e6)
    device.put(entry(0))
    expiring = asyncio.ensure_future(device.sweeper.expiry.expire_forever())
    await asyncio.sleep(10)
    device.age_limit.observe(WALL_S + 10**6, "a peer")
    await asyncio.sleep(CLOCK_CHECK_S + 0.1)
    assert await device.remaining() == []
    expiring.cancel()


@in_virtual_time
async def test_entries_later_than_an_implausible_clock_are_withheld_without_blocking_requests():
    device = await device_with_disk(max_age_s=AGE_S)
    device.put(entry(0), is_in_memory=False)
    device.age_limit.now, device.age_limit.withhold_until, turns = lambda: 1000.0, Mock(), 0
    disk = device.store.disk.tier
    older = Mock(scan=lambda select: [[]] * 10, entry_version_of=disk.entry_version_of)
    scanning = asyncio.ensure_future(device.sweeper.expiry.withhold_postdated(older))
    while not scanning.done():
        turns += await asyncio.sleep(0, 1)
    assert (turns >= 10, device.age_limit.withhold_until.called) == (True, False)
    await device.sweeper.expiry.withhold_postdated(disk)
    device.age_limit.withhold_until.assert_called_once_with(WALL_S)
