"""The order in which an encoder serves images, and what it offers to other devices."""

import asyncio
import math
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.common.lane_handover import get_handover
from edgecache.node.lookup.encoding import encoder_queue
from edgecache.node.lookup.encoding.encoder_queue import ROUND_SAMPLES_TTL_S, EncoderQueue
from edgecache.node.lookup.tickets import INTERACTIVE, Abandoned, Callers, Ticket
from edgecache.node.peers.cost_model import CostModel
from edgecache.protocol.errors import EncoderBusy, EncoderOverloaded
from edgecache.protocol.texts import wrap_text
from edgecache.simulations.machines.modeled import DeviceEncoder, FeatureModel, ModeledEncoder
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
async def test_next_image_by_priority_enters_when_the_encoder_hands_its_lane_over():
    now, entered = asyncio.get_running_loop().time, {}
    began = now()

    async def encode(image):
        entered[image.decode()] = round(now() - began, 3)
        await asyncio.sleep(0.9)
        if (hand_over := get_handover()) is not None:
            hand_over()
        await asyncio.sleep(0.1)

    device = Device()
    device.queue = EncoderQueue(Mock(encode=encode, lanes=1, is_finishing=False), CostModel(), now, Mock())
    await asyncio.gather(*device.send("abcX"))
    assert entered == {"a": 0, "X": 1, "b": 1.9, "c": 2.8}  # No image waited when the first one entered.
    assert device.queue.depth == 0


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
    assert device.queue.make_offer("a", 1).encode_s == 1


@in_virtual_time
async def test_speed_is_the_median_of_recent_images_and_ignores_texts():
    device = await warm_up(times_s=iter([1.0, 1.0, 1.0, 5.0, *[0.01] * 5]))
    for image in b"X", *[wrap_text("a cat")] * 5:
        await device.queue.encode(image, INTERACTIVE)
    assert device.queue.make_offer("a", 1).round_s == 1


@in_virtual_time
async def test_canceled_encode_that_is_still_running_does_not_slow_the_offered_round(monkeypatch):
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


def waiting_for(patience_s):
    callers = Callers()
    callers.join(asyncio.get_running_loop().time() + patience_s)
    return callers


async def set_aside(device, image):
    callers = waiting_for(math.inf)
    callers.leave(math.inf)
    async with device.queue.wait_until_idle(image, ticket := Ticket(callers=callers)):
        await device.queue.encode(image, ticket)


@in_virtual_time
async def test_idle_encoder_accepts_an_image_that_a_busy_one_refuses():
    device = await warm_up()
    first, second = device.send("XY", callers=waiting_for(0.1))
    with pytest.raises(EncoderOverloaded, match=r"would take 2\.20 s .* waits 0\.10 s"):
        await second
    await first
    assert (device.order, len(device.refusals)) == ("WWWX", 1)


@in_virtual_time
async def test_encoder_of_unknown_speed_refuses_nothing():
    device = Device()
    await asyncio.gather(*device.send("XY", callers=waiting_for(0.1)))
    assert device.order == "XY"


@in_virtual_time
async def test_reloading_the_model_does_not_make_the_next_images_look_late():
    device = await warm_up(times_s=iter([1.0] * 3 + [8.0] + [1.0] * 5))
    await asyncio.sleep(ROUND_SAMPLES_TTL_S)
    await device.queue.encode(b"R", INTERACTIVE)
    await asyncio.gather(*device.send("XXXXX", callers=waiting_for(6)))
    assert device.refusals == []


@in_virtual_time
async def test_image_that_a_slow_one_has_made_late_yields_its_turn():
    device = await warm_up(times_s=iter([1.0] * 3 + [2.5, 1.0]))
    images = *device.send("X"), *device.send("Y", callers=waiting_for(3)), *device.send("Z")
    outcomes = await asyncio.gather(*images, return_exceptions=True)
    assert (device.order, type(outcomes[1])) == ("WWWXZ", EncoderOverloaded)


@in_virtual_time
async def test_departure_ends_the_wait_of_an_image_but_not_its_encode():
    device, callers = Device(), waiting_for(math.inf)
    started, queued = device.send("XY", callers=callers)
    await asyncio.sleep(0.5)
    callers.leave(math.inf)
    with pytest.raises(Abandoned):
        await queued
    await started
    assert device.order == "X"


@in_virtual_time
async def test_abandoned_image_counts_in_no_estimate_and_takes_no_gap_between_frames():
    device = await warm_up()
    aside = asyncio.ensure_future(set_aside(device, b"A"))
    for _ in range(3):
        await asyncio.sleep(0.1)
        assert (device.queue.depth, device.queue.make_offer("b", 1).wait_s) == (0, 0)
        await device.queue.encode(b"X", INTERACTIVE)
    await asyncio.gather(aside, *device.send("bb"))
    assert device.order == "WWWXXXbbA"


@pytest.mark.parametrize("bound", ["WAITING_IMAGES_MAX", "WAITING_BYTES_MAX"])
@in_virtual_time
async def test_full_queue_drops_abandoned_images_before_it_refuses_others(monkeypatch, bound):
    monkeypatch.setattr(encoder_queue, bound, 2)
    device = Device()
    images = *device.send("W"), asyncio.ensure_future(set_aside(device, b"A")), *device.send("XYZ")
    outcomes = await asyncio.gather(*images, return_exceptions=True)
    assert (device.order, type(outcomes[1]), type(outcomes[4])) == ("WXY", EncoderOverloaded, EncoderBusy)


@pytest.mark.parametrize(("warm", "slow"), [(0, 2), (0, 4), (3, 3), (50, 8)])
@in_virtual_time
async def test_few_slow_images_do_not_refuse_a_burst_that_finishes_in_time(warm, slow):
    device = Device(times_s=iter([0.1] * warm + [2.0] * slow + [0.1] * 64))
    await asyncio.gather(*device.send("w" * warm))
    ticket, slots = Ticket(callers=waiting_for(30)), asyncio.Semaphore(32)

    async def send():
        async with slots:
            await device.queue.encode(b"X", ticket)

    await asyncio.gather(*(send() for _ in range(64)))
    assert device.order.count("X") == 64


@pytest.mark.parametrize(("warm", "refused_within_s"), [(0, 29.5), (7, 0)])
@in_virtual_time
async def test_image_behind_a_line_that_is_really_too_long_is_refused_before_it_times_out(warm, refused_within_s):
    device = Device()
    await asyncio.gather(*device.send("w" * warm))
    others = device.send("X" * 40)
    (late,) = device.send("Y", callers=waiting_for(30))
    await asyncio.sleep(refused_within_s + 0.01)
    assert isinstance(late.exception(), EncoderOverloaded)
    await asyncio.gather(*others)


@in_virtual_time
async def test_loading_counts_in_no_estimate():
    encoder = ModeledEncoder(1.0)
    encoder.lanes = 4
    queue = EncoderQueue(encoder, CostModel(), asyncio.get_running_loop().time, Mock(), encoder.is_running.is_set)
    for _ in range(2):
        await queue.encode(b"W", INTERACTIVE)
    before = queue.make_offer("a", 1), queue.costs.encode_s(3)
    encoder.is_running.clear()
    images = asyncio.gather(*(queue.encode(b"X", INTERACTIVE) for _ in range(4)))
    await asyncio.sleep(8)
    assert queue.make_offer("a", 1).round_s == 1
    encoder.is_running.set()
    await images
    assert (queue.make_offer("a", 1), queue.costs.encode_s(3)) == before
