"""A tiled encode may take minutes, so its deadlines limit silence."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest
from edgecache.common.transfer_progress import limit_silence, report_progress
from edgecache.node.lookup.encoding.race import RENEWAL_INTERVAL_S
from edgecache.node.lookup.results import LookupScope
from edgecache.node.peers.peers import STALL_MIN_S
from edgecache.protocol.noted_arrays import ANY_TOKENS, attach_note
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.virtual_time import in_virtual_time

CLIENT_SILENCE_S = 30.0
PHOTOS = [b"photo %d" % number * 20_000 for number in range(5)]


class Tiled(ModeledEncoder):
    def __init__(self, encode_s):
        super().__init__(encode_s, tokens=ANY_TOKENS)
        self.lanes = 1
        self.started = []

    async def encode(self, image):
        self.started.append(image)
        for _ in range(round(self.encode_s / 2.5)):
            await asyncio.sleep(2.5)
            await self.is_running.wait()
            report_progress()
        self.encoded.append(image)
        return attach_note(np.ones((13, 8), np.float32), {"grid": "3x4"})


def site(*encode_s, **options):
    return Cluster(len(encode_s), encoder=lambda index: encode_s[index] and Tiled(encode_s[index]), **options)


def count_started(cluster):
    return sum(len(encoder.started) for encoder in cluster.encoders if encoder is not None)


async def put(cluster, index, image, silence_s=CLIENT_SILENCE_S, **options):
    """Wait for an image as the default client does."""
    lookup = cluster.nodes[index].lookup.find_and_count(cluster.key(image), image, **options)
    return await limit_silence(lookup, silence_s)


async def calibrate(cluster, *indices):
    for index in indices:
        for number in range(2):
            await put(cluster, index, b"%d of device %d" % (number, index), scope=LookupScope.LOCAL)
        cluster.encoders[index].started.clear()


@pytest.mark.parametrize(
    ("asker", "timed", "is_bulk"),
    [(0, (), False), (0, (1,), False), (0, (1, 2), True), (1, (), True), (1, (1,), False)],
)
@in_virtual_time
async def test_two_helpers_encode_each_image_once(asker, timed, is_bulk):
    async with site(None, 150, 150, is_secured=True) as cluster:
        await calibrate(cluster, *timed)
        await asyncio.gather(*(put(cluster, asker, photo, is_bulk=is_bulk) for photo in PHOTOS))
        assert count_started(cluster) == len(PHOTOS)
        assert all(encoder.encoded for encoder in cluster.encoders[1:])


@in_virtual_time
async def test_photographs_are_encoded_once_behind_a_slow_link():
    slow = replace(LINKS["wifi"], up_bytes_per_s=60_000, down_bytes_per_s=60_000)
    async with site(None, 60, 60, link=lambda index: LINKS["lan"] if index else slow) as cluster:
        await asyncio.gather(*(put(cluster, 0, photo * 10) for photo in PHOTOS[:3]))
        assert count_started(cluster) == 3


@pytest.mark.parametrize(("timed", "gap_s"), [((), 0), ((), 45), ((0,), 45), ((0, 1, 2), 0)])
@in_virtual_time
async def test_nodes_wait_for_a_lease_that_is_renewed(timed, gap_s):
    async with site(120, 120, 120) as cluster:
        await calibrate(cluster, *timed)
        requests = []
        for index in range(3):
            requests.append(asyncio.create_task(put(cluster, index, PHOTOS[0])))
            await asyncio.sleep(gap_s)
        await asyncio.gather(*requests)
        assert count_started(cluster) == 1


@in_virtual_time
async def test_much_faster_node_does_not_wait_for_a_lease():
    async with site(120, 5) as cluster:
        await calibrate(cluster, 0, 1)
        slow = asyncio.create_task(put(cluster, 0, PHOTOS[0]))
        await asyncio.sleep(10)
        assert (await put(cluster, 1, PHOTOS[0])).node == "n1"
        assert not cluster.encoders[0].encoded[2:]
        await slow


@pytest.mark.parametrize("timed", [(), (0, 1)])
@in_virtual_time
async def test_lease_of_a_hung_encoder_expires(timed):
    async with site(60, 60) as cluster:
        await calibrate(cluster, *timed)
        hung = asyncio.create_task(put(cluster, 0, PHOTOS[0]))
        await asyncio.sleep(1)
        waiting = asyncio.create_task(put(cluster, 1, PHOTOS[0]))
        await asyncio.sleep(20)
        cluster.encoders[0].is_running.clear()
        assert await cluster.wait_until(lambda: cluster.encoders[1].started) < STALL_MIN_S + RENEWAL_INTERVAL_S
        assert (await waiting).node == "n1"
        cluster.encoders[0].is_running.set()
        await asyncio.gather(hung, return_exceptions=True)


@pytest.mark.parametrize("timed", [(), (1, 2)])
@in_virtual_time
async def test_helper_that_hangs_is_replaced(timed):
    async with site(None, 60, 60) as cluster:
        await calibrate(cluster, *timed)
        request = asyncio.create_task(put(cluster, 0, PHOTOS[0]))
        await asyncio.sleep(20)
        (hung,) = (encoder for encoder in cluster.encoders[1:] if encoder.started)
        hung.is_running.clear()
        assert await cluster.wait_until(lambda: count_started(cluster) == 2) < STALL_MIN_S + RENEWAL_INTERVAL_S
        await request
        hung.is_running.set()


@pytest.mark.parametrize("asker", [0, 1])
@in_virtual_time
async def test_health_and_callers_notice_only_silence(asker):
    async with site(None, 150, is_monitored=True) as cluster:
        monitor = cluster.nodes[1].monitor
        request = asyncio.create_task(put(cluster, asker, PHOTOS[0], silence_s=40))
        for _ in range(13):
            await asyncio.sleep(10)
            assert monitor.poll_issues() == []
        assert not request.done()
        cluster.encoders[1].is_running.clear()
        await asyncio.sleep(41)
        assert isinstance(request.exception(), TimeoutError)
        assert "has stalled" in str(monitor.poll_issues())
        cluster.encoders[1].is_running.set()
