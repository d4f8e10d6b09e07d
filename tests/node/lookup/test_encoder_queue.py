"""An encoder serves interactive images first, and the bulk images of several devices in turn."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.node.lookup import encoder_queue
from edgecache.node.lookup.encoder_queue import INTERACTIVE, ROUND_SAMPLES_TTL_S, EncoderQueue, Ticket
from edgecache.node.peers.cost_model import CostModel
from edgecache.protocol.errors import EncoderBusy
from edgecache.simulations.machines.modeled import DeviceEncoder, FeatureModel
from edgecache.simulations.machines.virtual_time import in_virtual_time


class Device:
    def __init__(self, **options):
        self.encoder, self.refusals = DeviceEncoder(FeatureModel(4, 8), 1.0, bytes, **options), []
        self.queue = EncoderQueue(self.encoder, CostModel(), asyncio.get_running_loop().time, self.refusals.append)

    def send(self, senders, **options):
        """Queue an image for each letter. Lowercase senders have bulk work."""
        tickets = [Ticket(sender.islower(), sender, **options) for sender in senders]
        return [asyncio.ensure_future(self.queue.encode(each.sender.encode(), each)) for each in tickets]

    @property
    def order(self):
        return b"".join(self.encoder.encoded).decode()


@in_virtual_time
async def test_interactive_images_go_first_and_bulk_senders_take_turns():
    device = Device()
    await asyncio.gather(*device.send("aaaabbXY"))
    assert device.order == "aXYababa"


@in_virtual_time
async def test_bulk_work_advances_while_cameras_saturate_the_encoder():
    async def camera():
        for _ in range(10):
            await device.queue.encode(b"X", INTERACTIVE)

    device = Device()
    await asyncio.gather(*device.send("a" * 10), camera(), camera(), camera())
    assert device.order[10:30].count("a") == 4


@pytest.mark.parametrize("sender", "aA")
@in_virtual_time
async def test_image_is_dropped_once_its_sender_has_given_up(sender):
    device = Device()
    first, late = *device.send("X"), *device.send(sender, expires_at=asyncio.get_running_loop().time() + 0.5)
    with pytest.raises(EncoderBusy, match="its sender gave up"):
        await late
    await asyncio.gather(first, *device.send("b"))
    assert (device.order, len(device.refusals)) == ("Xb", 1)


@in_virtual_time
async def test_image_that_is_canceled_as_its_turn_comes_frees_the_lane():
    device = Device()
    images = device.send("abccd")
    await asyncio.sleep(0.5)
    for image in images[:3]:
        image.cancel()
    await asyncio.gather(*images[3:])
    assert (sorted(device.order), device.queue.depth) == (["c", "d"], 0)


@in_virtual_time
async def test_full_bulk_queue_refuses_only_bulk_images(monkeypatch):
    monkeypatch.setattr(encoder_queue, "BULK_WAITING_MAX", 2)
    device = Device()
    await asyncio.gather(*device.send("aaabX"), return_exceptions=True)
    assert device.order == "aXaa"
    assert device.refusals == ["2 bulk images are queued for the encoder, which is the limit"]


@in_virtual_time
async def test_offer_shows_throttling_at_once_and_forgets_it_when_idle():
    device = Device(times_s=iter([1.0] * 10 + [10.0] * 3))
    images = device.send("a" * 13)
    await asyncio.sleep(15)
    own, other = (device.queue.make_offer(sender, 1) for sender in "ab")
    assert (own.round_s, own.wait_s, own.bulk_wait_s, other.wait_s, other.bulk_wait_s) == (5, 0, 0, 5, 5)
    await asyncio.gather(*images)
    assert device.queue.make_offer("a", 1).round_s == 10
    await asyncio.sleep(ROUND_SAMPLES_TTL_S)
    assert device.queue.make_offer("a", 1).round_s == 1


@in_virtual_time
async def test_canceled_image_leaves_the_middle_of_its_senders_queue():
    device = Device()
    images = device.send("aaaa")
    await asyncio.sleep(0.5)
    images.pop(2).cancel()
    await asyncio.gather(*images)
    assert (device.order, device.queue.depth) == ("aaa", 0)


@in_virtual_time
async def test_offer_after_a_pause_shows_the_idle_speed_and_no_stall():
    device = Device(times_s=iter([1.0] * 3 + [3.0] * 8))
    for _ in range(3):
        await device.queue.encode(b"X", INTERACTIVE)
    await asyncio.sleep(100)
    images = device.send("X" * 8)
    await asyncio.sleep(0.5)
    assert device.queue.make_offer("Y", 1).round_s == 1
    await asyncio.sleep(3)
    offer = device.queue.make_offer("Y", 1)
    assert (offer.encode_s, offer.round_s) == (1, 3)
    await asyncio.gather(*images)


@in_virtual_time
async def test_canceled_encode_that_is_still_running_counts_as_an_image_ahead():
    encoder, costs = Mock(is_finishing=True, lanes=1, encode=AsyncMock()), Mock()
    queue = EncoderQueue(encoder, costs, asyncio.get_running_loop().time, Mock())
    assert queue.depth == 1
    await queue.encode(b"X", INTERACTIVE)
    costs.record_encode.assert_called_once_with(0, 1)
    encoder.encode.side_effect = TimeoutError("the encoder's own")
    with pytest.raises(TimeoutError, match="own"):
        await queue.encode(b"X", INTERACTIVE)
