"""The baseline without a cache gives a device the same lanes as the simulation does."""

import asyncio

import numpy as np
import pytest
from edgecache.simulations.machines.lanes import replay_encodes
from edgecache.simulations.machines.modeled import DeviceEncoder, FeatureModel, sample_encode_times
from edgecache.simulations.machines.virtual_time import in_virtual_time


@pytest.mark.parametrize("lanes", [1, 4])
@in_virtual_time
async def test_replay_agrees_with_the_simulated_encoder(lanes):
    encoder = DeviceEncoder(FeatureModel(4, 8), 1.0, lanes=lanes, times_s=sample_encode_times(1.0, 0, 0))

    async def measure(arrival):
        await asyncio.sleep(arrival)
        began = asyncio.get_running_loop().time()
        await encoder.encode(b"image")
        return asyncio.get_running_loop().time() - began

    arrivals = np.random.default_rng(0).exponential(0.6, 60).cumsum()
    expected = await asyncio.gather(*map(measure, arrivals))
    assert replay_encodes(arrivals, sample_encode_times(1.0, 0, 0), lanes) == pytest.approx(expected)


def test_four_images_take_twice_as_long_as_one_and_a_full_queue_refuses():
    latencies = replay_encodes(np.zeros(6), iter([1.0] * 6), 4, images_max=5)
    assert np.array_equal(latencies, [2, 2, 2, 2, 3, np.nan], equal_nan=True)
