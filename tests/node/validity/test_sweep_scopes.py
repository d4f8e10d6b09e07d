"""Sweeps that involve several scopes, several encoders or a doubtful clock."""

import asyncio
import math
from unittest.mock import Mock

import pytest
from edgecache.node.ordering.scopes import EVERYTHING, scope_of
from edgecache.node.ordering.tombstone_names import EVERY_IMAGE, clear_name
from edgecache.node.validity import sweeper
from edgecache.node.validity.conversions import convert
from edgecache.node.validity.expiry import CLOCK_CHECK_S
from edgecache.protocol import payload as payloads
from edgecache.simulations.consistency.numbered import numbered_key
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .test_conversions import OLD, make_conversion, old_features
from .test_sweeper import AGE_S, ENCODER, OTHER, WALL_S, Device, device_with_disk, entry


@in_virtual_time
async def test_highest_stamp_of_an_image_covers_all_its_encoders():
    device = Device()
    device.put(entry(0, 4), entry(0, 9, encoder=OTHER))
    assert device.sweeper.highest_stamp(numbered_key(0).digest) == 9


@in_virtual_time
async def test_clear_of_all_versions_sweeps_the_store_once():
    device, names = Device(), [clear_name(ENCODER.name), EVERY_IMAGE + ENCODER.digest]
    device.put(entry(0, 4))
    device.order.stamp_of(numbered_key(0))
    device.order.record([(name, 5, 1) for name in names])
    start = device.store.sweeps.start = Mock(wraps=device.store.sweeps.start)
    assert (sum(map(device.sweeper.drop_superseded, names)), start.call_count) == (1, 1)


@in_virtual_time
async def test_distrust_of_clears_applies_to_an_encoder_that_no_request_has_named():
    device = await device_with_disk()
    device.put(entry(0, 6), entry(1, 9), is_in_memory=False)
    await device.store.flush()
    device.sweeper.distrust({scope_of(numbered_key(0).packed): 3, scope_of(clear_name(ENCODER.name)): 9})
    assert await device.remaining() == [1]


@in_virtual_time
async def test_sweep_of_postdated_entries_finds_them_on_disk():
    device = await device_with_disk(max_age_s=AGE_S)
    device.put(entry(0, age_s=-5), entry(1, age_s=-15), is_in_memory=False)
    await device.store.flush()
    prefilter = device.sweeper.expiry.expire(includes_postdated=True).prefilter
    assert [prefilter(0, WALL_S + later_s) for later_s in (-5, 5, 15)] == [False, False, True]
    assert await device.remaining() == [0]


@in_virtual_time
async def test_clock_that_jumps_is_noticed_within_a_second_however_long_the_age_limit():
    device = Device(max_age_s=1e6)
    device.put(entry(0))
    expiring = asyncio.ensure_future(device.sweeper.expiry.expire_forever())
    await asyncio.sleep(10)
    device.retention.observe(WALL_S + 10**6, "a peer")
    await asyncio.sleep(CLOCK_CHECK_S + 0.1)
    assert await device.remaining() == []
    expiring.cancel()


@in_virtual_time
async def test_entries_later_than_an_implausible_clock_are_withheld_without_blocking_requests():
    device = await device_with_disk(max_age_s=AGE_S)
    device.put(entry(0), is_in_memory=False)
    device.retention.now, device.retention.withhold_until, turns = lambda: 1000.0, Mock(), 0
    disk = device.store.disk.tier
    older = Mock(scan=lambda select: [[]] * 10, entry_version_of=disk.entry_version_of)
    scanning = asyncio.ensure_future(device.sweeper.expiry.withhold_postdated(older))
    while not scanning.done():
        turns += await asyncio.sleep(0, 1)
    assert (turns >= 10, device.retention.withhold_until.called) == (True, False)
    await device.sweeper.expiry.withhold_postdated(disk)
    device.retention.withhold_until.assert_called_once_with(WALL_S)


def test_errors_of_conversion_and_quantization_add_up_as_angles(monkeypatch):
    old, encode = old_features(), payloads.encode
    monkeypatch.setattr(payloads, "encode", lambda *args, **options: encode(*args, **options).with_fidelity(0.99))
    converted = convert(old, make_conversion(OLD, 0.97))
    assert converted.fidelity == pytest.approx(math.cos(math.acos(0.97) + math.acos(0.99)), abs=1e-4)


@pytest.mark.parametrize(("cause", "limit"), [(None, None), ("distrust", 5), ("trim", 7)])
@in_virtual_time
async def test_disk_check_does_not_write_back_what_it_is_about_to_distrust(monkeypatch, cause, limit):
    async def write_back(store, distrusted_below):
        limits.append(distrusted_below and distrusted_below(numbered_key(0).packed))

    monkeypatch.setattr(sweeper, "write_back", write_back)
    device, limits = await device_with_disk(), []
    device.store.disk_gate.start_opening()
    if cause == "distrust":
        device.sweeper.distrust({EVERYTHING: 5})
    elif cause == "trim":
        device.sweeper._has_trimmed, device.order.limits_since = True, lambda saved: {EVERYTHING: 7}
    await device.sweeper.check_disk()
    assert limits == [limit]
