"""An encoder's offer reflects its recent speed and the images that other devices have queued."""

import asyncio

import pytest
from edgecache.node.lookup.encoder_queue import INTERACTIVE, ROUND_SAMPLES_TTL_S
from edgecache.protocol.texts import wrap_text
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


@in_virtual_time
async def test_encoder_that_is_never_idle_offers_its_round_time():
    device = Device()
    images = device.send("XX")
    await asyncio.sleep(1.5)
    await asyncio.gather(*images, *device.send("X"))
    assert device.queue.make_offer("a", 1).encode_s == 0.75


@in_virtual_time
async def test_speed_is_the_median_of_recent_images_and_ignores_texts():
    device = await warm_up(times_s=iter([1.0, 1.0, 1.0, 5.0, *[0.01] * 5]))
    for image in b"X", *[wrap_text("a cat")] * 5:
        await device.queue.encode(image, INTERACTIVE)
    assert device.queue.make_offer("a", 1).round_s == 1


@in_virtual_time
async def test_canceled_encode_that_is_still_running_counts_as_an_image_ahead(monkeypatch):
    device = await warm_up(times_s=iter([1.0] * 3 + [2.0] * 3))
    monkeypatch.setattr(type(device.encoder), "is_finishing", True)
    assert device.queue.depth == 1
    for _ in range(3):
        await device.queue.encode(b"X", INTERACTIVE)
    assert device.queue.make_offer("a", 1).round_s == 1


@pytest.mark.parametrize(("canceled", "order"), [(1, "abcb"), (4, "abbb")])
@in_virtual_time
async def test_canceled_bulk_image_leaves_the_others_in_their_order(canceled, order):
    device = Device()
    images = device.send("abbbc")
    await asyncio.sleep(0.5)
    images.pop(canceled).cancel()
    await asyncio.gather(*images)
    assert (device.order, device.queue.depth) == (order, 0)


@in_virtual_time
async def test_interactive_images_from_before_a_job_do_not_count_as_overtaking_it():
    device = Device()
    await asyncio.gather(*device.send("X" * 4))
    await asyncio.gather(*device.send("XaY"))
    assert device.order == "XXXXXYa"


@in_virtual_time
async def test_next_image_starts_before_the_caller_gets_its_features():
    device = Device()
    started, encode = [], device.encoder.encode
    device.encoder.encode = lambda image: started.append(image) or encode(image)
    waiting = device.send("a")
    await device.queue.encode(b"X", INTERACTIVE)
    await asyncio.sleep(0)  # The shielded turn takes one more iteration of the event loop.
    assert started == [b"X", b"a"]
    await asyncio.gather(*waiting)


@in_virtual_time
async def test_sender_counts_until_its_last_image_has_left():
    device = Device()
    images = device.send("XXX")
    await asyncio.sleep(1.5)
    assert device.queue.depth == 2
    await asyncio.gather(*images)
