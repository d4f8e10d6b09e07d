"""The local encoder is a worker like any other when it stalls."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from edgecache.node.peers.offer_table import STALL_MIN_S, DelegationPolicy
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.virtual_time import in_virtual_time
from edgecache.simulations.promises.site import StallingEncoder

from benchmarks.shared_jobs_simulated import put_folder


async def encode(cluster, image, device=0):
    """Return the device that encoded `image`, and the seconds that it took."""
    began = asyncio.get_running_loop().time()
    found = await cluster.nodes[device].lookup.get(cluster.key(image), image)
    return found.node, asyncio.get_running_loop().time() - began


@asynccontextmanager
async def stalled_pair(*, warm_images=5, **options):
    """Start two equal devices, and stall the encoder of the first."""
    async with Cluster(2, encoder=lambda index: StallingEncoder(0.2), **{"is_secured": True, **options}) as cluster:
        for number in range(2 * warm_images):
            await encode(cluster, b"warm %d" % number, number % 2)
        cluster.encoders[0].is_running.clear()
        yield cluster


@pytest.mark.parametrize(("warm_images", "limit_s"), [(5, 1.5), (0, STALL_MIN_S + 2)])
@in_virtual_time
async def test_single_images_go_to_an_idle_member(warm_images, limit_s):
    async with stalled_pair(warm_images=warm_images) as cluster:
        node, took_s = await encode(cluster, b"first")
        assert node == "n1"
        assert took_s < limit_s
        assert await encode(cluster, b"second") == ("n1", pytest.approx(0.2, abs=0.1))


@in_virtual_time
async def test_job_finishes_on_the_other_device_and_health_names_the_stall_until_it_ends():
    async with stalled_pair() as cluster:
        assert await put_folder(cluster, 0, 60) < 60 * 0.2 + 6
        await asyncio.sleep(30)
        assert [issue["summary"] for issue in cluster.nodes[0].cluster()["node"]["issues"]] == [
            "The encoder has stalled"
        ]
        cluster.encoders[0].is_running.set()
        await asyncio.sleep(2)
        assert cluster.nodes[0].cluster()["node"]["issues"] == []
        assert (await encode(cluster, b"afterward"))[0] == "n0"


@in_virtual_time
async def test_without_a_key_an_image_leaves_only_once_the_node_cannot_encode():
    async with stalled_pair(is_secured=False) as cluster:
        node, took_s = await encode(cluster, b"first")
        assert node == "n1"
        assert STALL_MIN_S < took_s < STALL_MIN_S + 2
        assert await encode(cluster, b"second") == ("n1", pytest.approx(0.2, abs=0.1))


@pytest.mark.parametrize("options", [{"delegate": DelegationPolicy.NEVER}, {"is_secured": False, "warm_images": 0}])
@in_virtual_time
async def test_image_stays_if_the_policy_forbids_sending_it(options):
    async with stalled_pair(**options) as cluster:
        asyncio.get_running_loop().call_later(60, cluster.encoders[0].is_running.set)
        assert await encode(cluster, b"private") == ("n0", pytest.approx(60, abs=1))
