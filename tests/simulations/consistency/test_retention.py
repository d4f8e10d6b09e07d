"""With an age limit, nothing extends an entry's life."""

import asyncio

import pytest
from edgecache.common.objectstore import names
from edgecache.protocol.payload import EntryVersion
from edgecache.simulations.cluster import EPOCH_S, ModeledEncoder
from edgecache.simulations.consistency.checker import numbered_key, numbered_payload
from edgecache.simulations.consistency.fleet import Fleet
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .helpers import files_with, get, is_in_bucket, put, put_everywhere, values

AGE_S = 100.0


@pytest.mark.parametrize("errors_s", [(0, 0, 0), (1e6, 0, 0), (0, -1e6, -EPOCH_S), (-EPOCH_S,) * 3, (1e10, 0, 0)])
@in_virtual_time
async def test_replicas_expire_with_the_original_despite_clock_skew(errors_s):
    fleet = Fleet(2, has_cloud=True, max_age_s=AGE_S, encoder=lambda index: ModeledEncoder())
    fleet.cluster.clock_errors_s = dict(enumerate(errors_s))
    async with fleet.cluster as cluster:
        await put(cluster.nodes[0], 1, 1)
        await cluster.nodes[1].lookup.get(cluster.key(b"image"), b"image")
        await asyncio.sleep(0.8 * AGE_S)
        await cluster.join()
        await asyncio.sleep(0.1 * AGE_S)
        assert await values(cluster, 1) == {1}
        await asyncio.sleep(0.1 * AGE_S - 0.1)
        assert not any(node.store.keys() for node in cluster.nodes)
        assert await values(cluster, 1) == {None}
        await asyncio.sleep(0.15 * AGE_S)
        assert files_with(fleet, 1) == []


@in_virtual_time
async def test_setting_the_clock_back_does_not_stop_aging():
    async with Fleet(1, max_age_s=AGE_S).cluster as cluster:
        await put(cluster.nodes[0], 1, 1)
        cluster.clock_errors_s[0] = -1e6
        await asyncio.sleep(AGE_S)
        await put(cluster.nodes[0], 2, 2)
        assert (await values(cluster, 1), await values(cluster, 2)) == ({None}, {2})


@pytest.mark.parametrize(
    ("size", "downtime_s", "error_s", "survives"),
    [
        (1, 20, 0, True),
        (1, AGE_S, 0, False),
        (1, 20, -EPOCH_S, False),  # The downtime is unknown.
        (1, AGE_S, -1e6, False),
        (2, 20, -EPOCH_S, True),  # A peer supplies the time.
        (2, AGE_S, -EPOCH_S, False),
        (2, AGE_S, -AGE_S, False),  # The clock stood still while the device was off.
    ],
)
@in_virtual_time
async def test_downtime_counts_towards_the_age(size, downtime_s, error_s, survives):
    async with (fleet := Fleet(size, max_age_s=AGE_S)).cluster as cluster:
        await put_everywhere(cluster, 1)
        await fleet.kill(0)
        await asyncio.sleep(downtime_s)
        cluster.clock_errors_s[0] = error_s
        node = await cluster.restart(0)
        await node.persistence.is_restored.wait()
        assert bool(node.store.keys()) == survives
        await put(node, 2, 2)
        await asyncio.sleep(AGE_S - 25)
        assert (await values(cluster, 1), await values(cluster, 2)) == ({None}, {2})


@pytest.mark.parametrize("created_s", [0, EPOCH_S + 10**6])
@in_virtual_time
async def test_entry_of_unknown_age_is_dropped_from_disk_and_ignored_in_the_bucket(created_s):
    async with (fleet := Fleet(1, has_cloud=True, max_age_s=AGE_S)).cluster as cluster:
        payload = numbered_payload(numbered_key(1), 2).with_entry_version(EntryVersion(0, created_s))
        await cluster.nodes[0].persistence.is_restored.wait()
        cluster.nodes[0].store.put(payload, is_new=True)
        await cluster.leave(0)
        assert await get(await cluster.restart(0), 1) is None
        await asyncio.sleep(30)
        assert is_in_bucket(fleet, 2)
        assert files_with(fleet, 2) == [names.feature_name(payload.key.packed)]
