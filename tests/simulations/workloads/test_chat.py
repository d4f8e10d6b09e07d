"""The chat workload matches the real conversation in `benchmarks/cached/chat.py`."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations.record import Outcome
from edgecache.simulations.scenario import SCENARIOS, apply_overrides
from edgecache.simulations.workloads.chat import Chat
from edgecache.simulations.workloads.requests import Requests
from edgecache.simulations.world import simulate

from benchmarks.cached.chat import TURNS


def one_chat(devices: int) -> Requests:
    """Return one device's first chat, repeated on each of `devices` in turn."""
    single_device = Chat(overlap=0, returns=0, per_hour=1).requests(1, 10, np.random.default_rng(1))
    first = np.isin(single_device.images, single_device.images[:1]) | np.isin(
        single_device.images, single_device.images[:1] + 1
    )
    times, images = single_device.times[first] - single_device.times[0], single_device.images[first]
    count = np.arange(devices)
    return Requests(
        np.concatenate([times + 600 * number for number in count]),
        np.repeat(count, len(times)),
        np.tile(images, devices),
    )


def test_request_and_encode_counts_match_real_model() -> None:
    """With SmolVLM: 1, 2, 2, 2, 2 images without a cache, 1, 1, 0, 0, 0 with it, and none on a second device."""
    requests = one_chat(2)
    record = simulate(apply_overrides(SCENARIOS["chat"], {"devices": 2, "hours": 0.5}), requests=requests)
    turn = (requests.times // 60).astype(int)
    requests_per_turn = np.bincount(turn)
    encoded = np.bincount(turn, record.outcomes == Outcome.ENCODER)
    has_photo = [photo is not None for photo, _ in TURNS]
    assert requests_per_turn[:5].tolist() == requests_per_turn[10:].tolist() == np.cumsum(has_photo).tolist()
    assert encoded[:5].tolist() == has_photo
    assert not encoded[10:].any()


def test_resumed_chat_requests_its_images_again() -> None:
    single, resumed = (
        Chat(overlap=0, returns=share, returns_h=0.1).requests(1, 100, np.random.default_rng(1)) for share in (0, 1)
    )
    assert len(single) / (single.images.max() + 1) == pytest.approx(9 / 2, abs=0.02)
    assert len(resumed) / (resumed.images.max() + 1) == pytest.approx(19 / 2, abs=0.05)


def test_more_images_than_turns_are_rejected() -> None:
    with pytest.raises(InvalidValue, match="pictures = 6, turns = 5: pictures must not exceed turns"):
        Chat(pictures=6)
