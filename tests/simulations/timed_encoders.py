"""Simulated devices whose encoders know their speed."""

import asyncio
import itertools
import math
from contextlib import asynccontextmanager

from edgecache.node.lookup.results import LookupScope
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.modeled import DeviceEncoder, FeatureModel

ENCODE_S = 0.5
# Whether each device has an encoder, and the devices that the cameras use.
FLEETS = {
    "alone": ([True], [0]),
    "three": ([True] * 3, [0, 1, 2]),
    "one entrance": ([True] * 3, [0]),
    "server": ([False, True], [0]),
}


@asynccontextmanager
async def start(*have_encoders, shape=(4, 8), **options):
    """Start devices whose encoders know their speed."""

    def create_encoder(index):
        return DeviceEncoder(FeatureModel(*shape), ENCODE_S) if have_encoders[index] else None

    async with Cluster(len(have_encoders), encoder=create_encoder, **{"is_secured": True, **options}) as cluster:
        for index, number in itertools.product(range(len(have_encoders)), range(4)):
            if have_encoders[index]:
                await send(cluster, index, b"warm %d %d" % (index, number), scope=LookupScope.LOCAL)
                cluster.encoders[index].encoded.clear()
        yield cluster


def send(cluster, device, image, patience_s=math.inf, **options):
    needed_by = asyncio.get_running_loop().time() + patience_s
    lookup = cluster.nodes[device].lookup
    return asyncio.ensure_future(lookup.find_and_count(cluster.key(image), image, needed_by=needed_by, **options))


def fill_queue(cluster, device, count=4):
    return asyncio.gather(
        *(send(cluster, device, b"%d %d" % (device, number), scope=LookupScope.LOCAL) for number in range(count))
    )
