"""Only a cache whose evicted entries are requested again is told to grow."""

import pytest
from edgecache.node.monitoring.evicted_misses import STEP_S, WINDOW_STEPS, EvictedMisses
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.node.library.helpers import DISK_IMAGES, MODEL, key_of, running, store


async def replay(node, numbers, between=None):
    """Store `numbers`, and return the meter after looking all of them up."""
    meter = EvictedMisses(node.store, node.stats, node.order.stamp_of_packed, 4096)
    node.store.loss_listeners.append(meter.record_eviction)
    await store(node, numbers)
    if between is not None:
        await between()
    for number in [*numbers, *range(1000, 1010)]:
        if await node.lookup.get(key_of(number)) is None:
            meter.record_miss(key_of(number).packed)
    return meter


@pytest.mark.parametrize(("has_disks", "flag"), [(True, "--disk"), (False, "--memory")])
@in_virtual_time
async def test_advice_names_the_tier_that_evicts_and_ends_after_an_hour(has_disks, flag):
    async with running(1, has_disks=has_disks) as fleet:
        meter = await replay(fleet.cluster.nodes[0], range(3 * DISK_IMAGES))
        meter.advance(STEP_S * (WINDOW_STEPS - 1))
        recent = meter.summarize()
        assert (recent.evicted, recent.flag_to_raise) == (recent.misses - 10, flag)
        meter.advance(STEP_S * WINDOW_STEPS)
        assert (meter.summarize().misses, meter.summarize().flag_to_raise) == (0, "")


@pytest.mark.parametrize("images", [DISK_IMAGES // 2, 2 * DISK_IMAGES])
@in_virtual_time
async def test_cleared_entries_are_no_reason_to_grow_even_if_they_had_been_evicted(images):
    async with running(1) as fleet:
        node = fleet.cluster.nodes[0]
        meter = await replay(node, range(images), lambda: node.invalidator.clear(MODEL.name))
        assert (meter.summarize().misses, meter.count) == (images + 10, 0)
