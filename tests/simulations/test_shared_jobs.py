"""A folder is shared among the devices, without starving anyone or sending an image twice."""

import asyncio
from dataclasses import replace

import pytest
from edgecache.compat import aio
from edgecache.node.lookup.encoding import delegation
from edgecache.node.peers.work_sharing.offer_table import DelegationPolicy
from edgecache.protocol.errors import EncoderBusy, StaysHere, UndecodableImage
from edgecache.simulations.machines.links import LINKS, MEGABIT
from edgecache.simulations.machines.virtual_time import in_virtual_time, run

from benchmarks.cluster.shared_jobs_simulated import count_encodes, measure_speedup, put_folder, start_fleet

PHOTO_BYTES = 600_000


def slow_link(device, **megabits):
    slow = replace(LINKS["lan"], **{f"{way}_bytes_per_s": rate * MEGABIT for way, rate in megabits.items()})
    return lambda index: slow if index == device else LINKS["lan"]


async def request(cluster, device, image):
    """Return the device that encoded an interactive image, and the seconds that it took."""
    began = asyncio.get_running_loop().time()
    found = await cluster.nodes[device].lookup.find_and_count(cluster.key(image), image)
    return found.node, asyncio.get_running_loop().time() - began


def intercept(encoder, before):
    async def encode(image, original=encoder.encode):
        await before(image)
        return await original(image)

    encoder.encode = encode


@pytest.mark.parametrize(
    ("encode_s", "lanes", "count", "speedup_min"),
    [
        ([1] * 4, 1, 64, 3.6),
        ([0.2, 1, 1, 1], 1, 240, 7.5),
        ([1, 0.2, 1, 1], 1, 240, 7.4),
        pytest.param([1] * 8, 4, 500, 6.5, marks=pytest.mark.soak),  # The next two tests also have four lanes.
    ],
)
def test_every_device_shortens_a_folder(encode_s, lanes, count, speedup_min):
    speedup, encodes = run(measure_speedup(encode_s, lanes, count))
    assert speedup >= speedup_min
    assert encodes <= 1.03


@in_virtual_time
async def test_device_without_an_encoder_keeps_all_workers_busy():
    async with start_fleet(None, 0.5, 0.5, 0.5, lanes=4) as cluster:
        assert await put_folder(cluster, 0, 240) < 1.15 * 20
        assert sum(count_encodes(cluster)) == 240


@in_virtual_time
async def test_slow_model_is_shared_without_timeouts_or_duplicates():
    async with start_fleet(4, 4, 4, 4, lanes=4) as cluster:
        assert await put_folder(cluster, 0, 160) < 1.25 * 80
        assert sum(count_encodes(cluster)) <= 164


@in_virtual_time
async def test_very_slow_member_does_not_delay_the_end():
    async with start_fleet(0.1, 20) as cluster:
        assert await put_folder(cluster, 0, 100) < 10.6


@in_virtual_time
async def test_devices_that_index_the_same_folder_encode_it_once():
    async with start_fleet(1, 1, 1, 1) as cluster:
        assert max(await asyncio.gather(*(put_folder(cluster, device, 64) for device in range(4)))) < 64 / 3
        assert sum(count_encodes(cluster)) <= 1.1 * 64


@pytest.mark.parametrize(("importer", "asker"), [(0, 0), (0, 1), (1, 0), (1, 1), (1, 2)])
@in_virtual_time
async def test_single_request_overtakes_an_import(importer, asker):
    async with start_fleet(1, None, None) as cluster:
        job = asyncio.ensure_future(put_folder(cluster, importer, 24))
        for image in b"new", b"album 11".ljust(16):  # The second is waiting in the job.
            await asyncio.sleep(3)
            assert (await request(cluster, asker, image))[1] < 2.5
        await job


@in_virtual_time
async def test_importers_share_a_server_fairly():
    async with start_fleet(0.5, None, None) as cluster:
        seconds = await asyncio.gather(*(put_folder(cluster, each, 30, name=b"%d" % each) for each in range(3)))
        assert min(seconds) > 0.9 * max(seconds)


@in_virtual_time
async def test_cameras_on_one_device_use_the_others_but_a_lone_image_stays():
    async def camera(name):
        return sum([(await request(cluster, 0, b"%d %d" % (name, frame)))[1] for frame in range(20)])

    async with start_fleet(1, 1, 1, 1) as cluster:
        assert max(await asyncio.gather(*map(camera, range(4)))) < 80 / 3.3
        assert [(await request(cluster, device, b"lone %d" % device))[0] for device in range(2)] == ["n0", "n1"]


@in_virtual_time
async def test_device_that_joins_takes_part():
    async with start_fleet(1) as cluster:
        job = asyncio.ensure_future(put_folder(cluster, 0, 40))
        await asyncio.sleep(10)
        await cluster.join()
        assert await job < 28


@pytest.mark.parametrize("own_s", [None, 1])
@pytest.mark.parametrize("fault", ["killed", "frozen", "throttled"])
@in_virtual_time
async def test_failing_worker_loses_no_image(fault, own_s):
    async with start_fleet(own_s, 1, 1, 1) as cluster:
        job = asyncio.ensure_future(put_folder(cluster, 0, 60, nbytes=70_000))
        await asyncio.sleep(5.5)
        if fault == "killed":
            await cluster.crash(1)
        elif fault == "frozen":
            cluster.network.freeze("n1")
        else:
            intercept(cluster.encoders[1], lambda image: asyncio.sleep(60))
        assert await job < (25 if own_s else 35)
        assert sum(count_encodes(cluster)) <= 63


@in_virtual_time
async def test_image_that_a_member_cannot_decode_is_encoded_here_and_affects_no_other():
    async def reject_some(image):
        if image.strip().endswith((b"1", b"2")):
            raise UndecodableImage("no decoder")

    async with start_fleet(1, 1) as cluster:
        intercept(cluster.encoders[1], reject_some)
        assert await put_folder(cluster, 0, 40) < 23


@in_virtual_time
async def test_slow_uplink_carries_each_photograph_once():
    async with start_fleet(None, 0.5, 0.5, 0.5, link=slow_link(0, up=4)) as cluster:
        assert await put_folder(cluster, 0, 20, nbytes=PHOTO_BYTES) < 1.1 * 24
        assert (await request(cluster, 0, bytes(3 * PHOTO_BYTES)))[1] < 4.5
        await asyncio.sleep(10)
        assert sum(node.stats.delegated_in for node in cluster.nodes) == 21
        assert cluster.membership_converged()


@pytest.mark.parametrize("megabits", [0.5, 4])
@in_virtual_time
async def test_slow_uplink_does_not_make_a_device_slower_than_alone(megabits):
    seconds = []
    for devices in 1, 4:
        async with start_fleet(*[0.5] * devices, link=slow_link(0, up=megabits)) as cluster:
            seconds.append(await put_folder(cluster, 0, 24, nbytes=PHOTO_BYTES))
    assert seconds[1] < 1.03 * seconds[0]


@in_virtual_time
async def test_image_for_a_member_behind_a_bad_link_goes_to_another():
    async with start_fleet(None, 0.5, 0.5, link=slow_link(1, down=0.1)) as cluster:
        assert await put_folder(cluster, 0, 24, nbytes=PHOTO_BYTES) < 14


@pytest.mark.parametrize(
    "options", [{"is_secured": False}, {"delegate": DelegationPolicy.NEVER}, {"accepts_bulk": False}]
)
@in_virtual_time
async def test_owners_can_keep_a_job_on_its_device(options):
    async with start_fleet(1, 1, **options) as cluster:
        await put_folder(cluster, 0, 12)
        assert count_encodes(cluster) == [12, 0]


@in_virtual_time
async def test_member_that_declines_bulk_work_still_takes_single_images():
    async with start_fleet(None, 1, accepts_bulk=False) as cluster:
        with pytest.raises(StaysHere, match="n1 runs the encoder, but with --accept-bulk never"):
            await aio.wait_for(put_folder(cluster, 0, 12), 1)
        assert (await request(cluster, 0, b"single"))[0] == "n1"


@in_virtual_time
async def test_images_waiting_for_a_worker_are_bounded(monkeypatch):
    monkeypatch.setattr(delegation, "BULK_WAITING_MAX", 3)
    async with start_fleet(None, 1) as cluster:
        with pytest.raises(EncoderBusy, match="3 bulk images are waiting"):
            await put_folder(cluster, 0, 8)
