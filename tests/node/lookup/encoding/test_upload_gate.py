"""An image that the workers would refuse is not uploaded, and every other image is."""

import asyncio
import itertools
import math

import pytest
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.peers.work_sharing.offer_table import DelegationPolicy
from edgecache.protocol.errors import ClusterOverloaded, EncoderUnavailable
from edgecache.protocol.keys import digest_of
from edgecache.protocol.messages import ARRIVING_IMAGES_MAX
from edgecache.simulations.machines.virtual_time import in_virtual_time

from benchmarks.cluster.overload import run_cameras
from tests.simulations.timed_encoders import ENCODE_S, FLEETS, fill_queue, send, start

UPLOAD_S = 0.05


async def may_upload(cluster, device, image, patience_s=2, **options):
    needed_by = asyncio.get_running_loop().time() + patience_s
    query = FeatureQuery(wait_s=0, has_image=True, needed_by=needed_by, image_bytes=len(image), **options)
    try:
        await cluster.nodes[device].reads.get(digest_of(image), query, "door")
    except ClusterOverloaded:
        return False
    return True


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fleet", "is_named", "is_synchronized"),
    [("alone", False, True), ("alone", True, False), ("one entrance", True, True), ("server", True, False)],
)
@in_virtual_time
async def test_overload_wastes_few_uploads_and_serves_every_camera(fleet, is_named, is_synchronized):
    have_encoders, entrances = FLEETS[fleet]
    numbers = itertools.count()
    uploads = []

    async def send_frame(camera, timeout_s):
        device = entrances[camera % len(entrances)]
        image = b"frame %d" % next(numbers)
        caller = str(camera * is_named)
        if not await may_upload(cluster, device, image, timeout_s, caller=caller):
            return False
        await asyncio.sleep(UPLOAD_S)
        uploads.append(upload := send(cluster, device, image, timeout_s - UPLOAD_S, camera=caller))
        try:
            return await upload
        except EncoderUnavailable:
            return False

    async with start(*have_encoders) as cluster:
        workers = sum(have_encoders)
        encodes = (36 if is_named else 120) / workers
        outcome = await run_cameras(
            send_frame, ENCODE_S, workers / ENCODE_S, 6, encodes, is_synchronized=is_synchronized
        )
    assert outcome.goodput >= 0.9
    assert min(outcome.shares) >= 0.5
    assert len(uploads) <= 3.5 * sum(upload.exception() is None for upload in uploads)


@pytest.mark.slow
@pytest.mark.parametrize(("cameras", "load"), [(2, 7.9), (3, 7.9), (3, 8.1)])
@in_virtual_time
async def test_cameras_that_alternate_do_not_keep_displacing_each_others_uploads(cameras, load):
    uploads = []
    async with start(True) as cluster:
        for number in range(int(28 * load)):
            image = b"frame %d" % number
            caller = str(number % cameras)
            if await may_upload(cluster, 0, image, 4 * ENCODE_S, caller=caller):
                uploads.append(send(cluster, 0, image, 4 * ENCODE_S, camera=caller))
            await asyncio.sleep(ENCODE_S / load)
        await asyncio.wait(uploads)
    results = sum(upload.exception() is None for upload in uploads)
    assert results >= 28
    assert len(uploads) <= 3 * results


@in_virtual_time
async def test_only_an_interactive_caller_with_a_patience_is_refused():
    async with start(True) as cluster:
        queued = fill_queue(cluster, 0)
        await asyncio.sleep(0.1)
        assert not await may_upload(cluster, 0, b"late")
        assert await may_upload(cluster, 0, b"bulk", is_bulk=True)
        assert await may_upload(cluster, 0, b"no patience", math.inf)
        assert await may_upload(cluster, 0, b"patient", 30)
        await queued


@pytest.mark.parametrize(
    ("options", "is_allowed"),
    [({}, True), ({"is_secured": False}, True), ({"delegate": DelegationPolicy.NEVER}, False)],
)
@in_virtual_time
async def test_idle_member_counts_if_it_may_have_the_image(options, is_allowed):
    async with start(True, True, **options) as cluster:
        queued = fill_queue(cluster, 0)
        await asyncio.sleep(0.1)
        assert await may_upload(cluster, 0, b"new") == is_allowed
        await queued


@in_virtual_time
async def test_image_that_any_member_is_encoding_is_joined():
    async with start(True, True, True) as cluster:
        images = [b"queued %d" % number for number in range(24)]
        queued = asyncio.gather(*(send(cluster, number % 3, image) for number, image in enumerate(images)))
        await asyncio.sleep(0.2)
        assert not await may_upload(cluster, 0, b"new", 0.6)
        assert all(await asyncio.gather(*(may_upload(cluster, 0, image, 0.6) for image in images)))
        await queued


@in_virtual_time
async def test_uploads_that_never_arrive_hold_their_places_for_one_round():
    async with start(True) as cluster:
        allowed = [await may_upload(cluster, 0, b"%d" % number, 0.7) for number in range(5)]
        assert allowed[0]
        assert not all(allowed)
        await asyncio.sleep(1.1 * ENCODE_S)
        assert await may_upload(cluster, 0, b"next", 0.1)


@in_virtual_time
async def test_burst_beyond_the_counted_uploads_is_allowed():
    async with start(False, True) as cluster:
        images = [b"%d" % number for number in range(2 * ARRIVING_IMAGES_MAX)]
        assert all(await asyncio.gather(*(may_upload(cluster, 0, image, 60) for image in images)))
