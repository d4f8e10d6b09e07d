"""Synthetic features, the compact memory store and the simulated encoder."""

from __future__ import annotations

import asyncio
import sys

import numpy as np
import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import EncoderUnavailable
from edgecache.protocol.keys import digest_of
from edgecache.simulations.machines.devices import MODELS
from edgecache.simulations.machines.modeled import (
    ENCODE_SIGMA,
    WAITING_IMAGES_MAX,
    BodyPool,
    CompactMemoryStore,
    CompactPayload,
    DeviceEncoder,
    FeatureModel,
    sample_encode_times,
)
from edgecache.simulations.machines.virtual_time import in_virtual_time

ONE, OTHER = digest_of(b"one"), digest_of(b"other")


@pytest.mark.parametrize("shape", MODELS.values())
def test_modeled_payload_is_lossless_and_has_realistic_size(shape: tuple[int, int]) -> None:
    model = FeatureModel(*shape)
    original = payloads.encode(model.array(ONE), model.key(ONE))
    assert original.compression is payloads.Compression.NONE
    assert original.nbytes == original.body_offset + payloads.Codec.INT8.body_bytes(*shape)
    assert np.array_equal(original.array(), model.array(ONE))


@pytest.mark.parametrize("shape", MODELS.values())
def test_template_packing_equals_quantization(shape: tuple[int, int]) -> None:
    model = FeatureModel(*shape)
    for image in (ONE, OTHER, ONE):
        packed = model.pack(model.placeholder, model.key(image))
        original = payloads.encode(model.array(image), model.key(image))
        assert model.matches(packed, image)
        assert (packed.key, packed.nbytes, packed.fidelity) == (original.key, original.nbytes, original.fidelity)
        assert np.allclose(packed.array(), original.array(), rtol=1e-6)


def test_payload_matches_only_its_image_and_version() -> None:
    model, newer = FeatureModel(4, 8), FeatureModel(4, 8, version="2")
    original = payloads.encode(model.array(ONE), model.key(ONE))
    assert model.matches(original, ONE)
    assert not model.matches(original, OTHER)
    assert not newer.matches(original, ONE)
    for wrong in (model.array(OTHER), newer.array(ONE)):  # The key is correct, but the body is not.
        assert not model.matches(payloads.encode(wrong, model.key(ONE)), ONE)


def test_compact_store_returns_complete_payloads() -> None:
    model, bodies = FeatureModel(197, 768), BodyPool()
    stores = [CompactMemoryStore(10**7, LRU(), bodies) for _ in range(2)]
    tails = set()
    for digest in (ONE, OTHER):
        original = payloads.encode(model.array(digest), model.key(digest))
        for store in stores:
            store.put(original)
            stored = store.get(original.key.packed)
            assert isinstance(stored, CompactPayload)
            tails.add(id(stored.tail))
            assert sys.getsizeof(stored.head) < 400
            assert stored.data == stored.sendable == original.data
            assert stored.nbytes == original.nbytes
            assert payloads.parse(stored.data, original.key.packed).checksum == stored.checksum
            assert model.matches(stored, digest)
            store.check()
    assert len(tails) == 1


def test_a_different_body_of_the_same_size_is_kept() -> None:
    model = FeatureModel(4, 8)
    store = CompactMemoryStore(10**6, LRU(), BodyPool())
    other = payloads.encode(np.random.default_rng(1).standard_normal((4, 8), np.float32), model.key(OTHER))
    store.put(payloads.encode(model.array(ONE), model.key(ONE)))
    store.put(other)
    stored = store.get(other.key.packed)
    assert stored is not None
    assert stored.data == other.data


@in_virtual_time
async def test_a_device_encodes_one_image_at_a_time() -> None:
    encoder, loop = DeviceEncoder(FeatureModel(4, 8), 0.1), asyncio.get_running_loop()
    await asyncio.gather(*(encoder.encode(b"%d" % number) for number in range(5)))
    assert loop.time() == pytest.approx(0.5)
    await asyncio.sleep(1)
    await encoder.encode(b"later")
    assert loop.time() == pytest.approx(1.6)


@in_virtual_time
async def test_full_queue_rejects_image() -> None:
    encoder = DeviceEncoder(FeatureModel(4, 8), 0.1)
    waiting = [asyncio.ensure_future(encoder.encode(b"%d" % number)) for number in range(WAITING_IMAGES_MAX)]
    await asyncio.sleep(0)
    with pytest.raises(EncoderUnavailable, match=r"queue is full \(64 images\)"):
        await encoder.encode(b"one more")
    await asyncio.gather(*waiting)


def test_encode_times_vary_around_their_mean_and_depend_only_on_seed_and_device() -> None:
    first, again, other = (np.fromiter(sample_encode_times(0.1, 0, device), float, 2000) for device in (0, 0, 1))
    assert first.mean() == pytest.approx(0.1, rel=0.01)
    assert np.log(first).std() == pytest.approx(ENCODE_SIGMA, rel=0.05)
    assert (first == again).all()
    assert (first != other).all()


@pytest.mark.parametrize(("lanes", "images", "expected"), [(1, 1, 0.25), (1, 4, 0.25), (4, 4, 0.5)])
@in_virtual_time
async def test_canceled_encodes_count_for_the_part_that_ran(lanes: int, images: int, expected: float) -> None:
    encoder = DeviceEncoder(FeatureModel(4, 16), 2.0, lanes=lanes)
    await encoder.encode(b"finished")
    encodes = [asyncio.ensure_future(encoder.encode(b"canceled")) for _ in range(images)]
    await asyncio.sleep(0.5)
    for encode in encodes:
        encode.cancel()
    await asyncio.wait(encodes)
    assert len(encoder.encoded) == 1
    assert encoder.canceled_encodes == pytest.approx(expected)
