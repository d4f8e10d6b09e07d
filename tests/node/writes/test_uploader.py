"""What is computed for a node reaches that node's cloud, whichever member encodes it."""

import asyncio
import random
from contextlib import asynccontextmanager

import pytest
from edgecache.node.lookup.results import LookupScope
from edgecache.node.tiers.cloud.cloud_tier import CloudTier
from edgecache.node.tiers.cloud.object_backend import ObjectBackend
from edgecache.node.tiers.cloud.queue import WriteQueue
from edgecache.protocol.keys import EncoderIdentity, QueryKey, digest_of
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.consistency.numbered import (
    NumberedEncoder,
    numbered_image,
    numbered_key,
    pack_exactly,
    values_in,
)
from edgecache.simulations.machines.bucket import Bucket, BucketClient
from edgecache.simulations.machines.virtual_time import in_virtual_time

MODEL = EncoderIdentity("model", "1", digest_of(b"weights"))
NUMBERS = set(range(1, 61))


@asynccontextmanager
async def site(*buckets, has_encoder=True):
    """Run a cluster with one device for each of `buckets`. `has_encoder` concerns the first."""

    def create_cloud(index):
        if buckets[index] is None:
            return None
        now = asyncio.get_running_loop().time
        backend = ObjectBackend(BucketClient(buckets[index]), now)
        return CloudTier(backend, now=now, rng=random.Random(index), queue=WriteQueue())

    def create_encoder(index):
        encoder = NumberedEncoder(MODEL, 0.5)
        encoder.lanes = 1
        return encoder if index or has_encoder else None

    options = {"cloud": create_cloud, "encoder": create_encoder, "pack": lambda _: pack_exactly, "is_secured": True}
    async with Cluster(len(buckets), **options) as cluster:
        for node in cluster.nodes[not has_encoder :]:  # Query images time the encoders, and are not uploaded.
            for image in map(numbered_image, range(100, 103)):
                await node.lookup.get(QueryKey(digest_of(image), MODEL), image, scope=LookupScope.LOCAL)
        yield cluster


async def encode(node, numbers=NUMBERS, is_bulk=True):
    requests = [node.lookup.get(numbered_key(n, MODEL), numbered_image(n), is_bulk=is_bulk) for n in numbers]
    return await asyncio.gather(*requests)


def held(bucket):
    return set().union(*map(values_in, bucket.objects.values()))


@pytest.mark.parametrize("has_encoder", [True, False])
@in_virtual_time
async def test_requester_and_worker_each_upload_to_their_own_cloud(has_encoder):
    own, other = Bucket(), Bucket()
    async with site(own, other, None, has_encoder=has_encoder) as cluster:
        results = await encode(cluster.nodes[0])
        await asyncio.sleep(20)
        assert held(own) == NUMBERS
        assert 0 < len(held(other)) == sum(found.node == cluster.nodes[1].name for found in results) < len(NUMBERS)


@in_virtual_time
async def test_job_reaches_the_cloud_although_a_worker_leaves_with_its_backlog():
    async with site(bucket := Bucket(), bucket, None) as cluster:
        bucket.is_full = True
        await encode(cluster.nodes[0])
        assert cluster.nodes[0].store.cloud.counters()["uploads_waiting"] == len(NUMBERS)
        await cluster.crash(1)
        bucket.is_full = False
        await asyncio.sleep(100)
        assert held(bucket) == NUMBERS


@in_virtual_time
async def test_members_that_share_a_cloud_upload_each_image_once():
    async with site(bucket := Bucket(), bucket, bucket) as cluster:
        await encode(cluster.nodes[0])
        await asyncio.sleep(20)
        assert sum(node.store.cloud.counters()["uploads"] for node in cluster.nodes) == len(NUMBERS)


@in_virtual_time
async def test_result_of_a_members_lease_is_uploaded_but_a_plain_peer_hit_is_not():
    async with site(bucket := Bucket(), None) as cluster:
        requester, member = cluster.nodes
        await encode(member, [99], is_bulk=False)
        await encode(requester, [99], is_bulk=False)
        for number in range(1, 9):
            first = asyncio.ensure_future(encode(member, [number], is_bulk=False))
            await asyncio.sleep(0.2)
            (found,) = await encode(requester, [number], is_bulk=False)
            assert found.source in ("peer", "memory")
            await first
        await asyncio.sleep(10)
        assert held(bucket) == set(range(1, 9))
