"""An encoder's offer reflects its recent speed and the images that other devices have queued."""

import asyncio

import pytest
from edgecache.node.lookup.encoder_queue import INTERACTIVE, ROUND_SAMPLES_TTL_S
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .test_encoder_queue import Device


async def warm_up(**options):
    device = Device(**options)
    for _ in range(3):
        await device.queue.encode(b"W", INTERACTIVE)
    return device


@in_virtual_time
async def test_first_encode_says_nothing_about_the_speed():
    device = Device(times_s=iter([9.0, 1.0]))
    speeds = []
    for _ in range(2):
        await device.queue.encode(b"X", INTERACTIVE)
        offer = device.queue.make_offer("a", 1)
        speeds.append((offer.encode_s, offer.round_s))
    assert speeds == [(None, None), (1, 1)]


@in_virtual_time
async def test_time_in_the_queue_does_not_count_as_a_slow_round():
    device = Device()
    await device.queue.encode(b"W", INTERACTIVE)
    await asyncio.gather(*device.send("XXXXX"))
    offer = device.queue.make_offer("a", 1)
    assert (offer.encode_s, offer.round_s) == (1, 1)


@in_virtual_time
async def test_rounds_from_before_a_pause_are_forgotten():
    device = await warm_up(times_s=iter([5.0] * 3 + [1.0]))
    await asyncio.sleep(ROUND_SAMPLES_TTL_S + 1)
    await device.queue.encode(b"X", INTERACTIVE)
    offer = device.queue.make_offer("a", 1)
    assert (offer.encode_s, offer.round_s) == (5, 1)


@pytest.mark.parametrize(("sender", "wait_s", "bulk_wait_s"), [("a", 1, 2), ("b", 2, 3), ("c", 2, 2), ("X", 1, 2)])
@in_virtual_time
async def test_sender_waits_for_the_images_of_others_but_for_bulk_ones_only_in_turn(sender, wait_s, bulk_wait_s):
    device = await warm_up()
    await asyncio.sleep(5)
    images = device.send("aaaaabbX")
    await asyncio.sleep(0.5)
    offer = device.queue.make_offer(sender, 1)
    assert (offer.wait_s, offer.bulk_wait_s) == (wait_s, bulk_wait_s)
    await asyncio.gather(*images)


@pytest.mark.parametrize(("elapsed_s", "round_s"), [(0.5, None), (3, 3)])
@in_virtual_time
async def test_stalled_encoder_looks_slow_even_while_images_keep_arriving(elapsed_s, round_s):
    device = Device(times_s=iter([9.0, 9.0]))
    images = device.send("X")
    await asyncio.sleep(elapsed_s)
    images += device.send("Y")
    await asyncio.sleep(0)
    assert device.queue.make_offer("a", 1).round_s == round_s
    await asyncio.gather(*images)


@in_virtual_time
async def test_round_within_the_usual_time_is_no_stall():
    device = await warm_up(times_s=iter([5.0] * 4))
    images = device.send("X")
    await asyncio.sleep(3)
    assert device.queue.make_offer("a", 1).round_s == 5
    await asyncio.gather(*images)


@in_virtual_time
async def test_timeout_of_the_encoder_itself_is_no_refusal():
    async def time_out(image):
        raise TimeoutError

    device = Device()
    device.encoder.encode = time_out
    with pytest.raises(TimeoutError):
        await device.queue.encode(b"X", INTERACTIVE)
    assert device.refusals == []
