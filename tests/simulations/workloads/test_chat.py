"""The chat workload matches the real conversation in `benchmarks/chat.py`."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations.record import Outcome
from edgecache.simulations.scenario import SCENARIOS, apply_overrides
from edgecache.simulations.workloads.chat import Chat
from edgecache.simulations.workloads.requests import Requests
from edgecache.simulations.world import simulate

from benchmarks.chat import TURNS


def one_chat(devices: int) -> Requests:
    """The first chat of a device alone, as each of `devices` has it, one after the other."""
    alone = Chat(overlap=0, returns=0, per_hour=1).requests(1, 10, np.random.default_rng(1))
    first = np.isin(alone.images, alone.images[:1]) | np.isin(alone.images, alone.images[:1] + 1)
    times, images = alone.times[first] - alone.times[0], alone.images[first]
    count = np.arange(devices)
    return Requests(
        np.concatenate([times + 600 * number for number in count]),
        np.repeat(count, len(times)),
        np.tile(images, devices),
    )


def test_request_and_encode_counts_match_real_model() -> None:
    """With SmolVLM: 1, 2, 2, 2, 2 pictures without a cache, 1, 1, 0, 0, 0 with it, and none on a second device."""
    requests = one_chat(2)
    record = simulate(apply_overrides(SCENARIOS["chat"], {"devices": 2, "hours": 0.5}), requests=requests)
    turn = (requests.times // 60).astype(int)
    asked = np.bincount(turn)
    encoded = np.bincount(turn, record.outcomes == Outcome.ENCODER)
    brought = [photo is not None for photo, _ in TURNS]
    assert asked[:5].tolist() == asked[10:].tolist() == np.cumsum(brought).tolist()
    assert encoded[:5].tolist() == brought
    assert not encoded[10:].any()


def test_resumed_chat_requests_its_images_again() -> None:
    once, again = (
        Chat(overlap=0, returns=share, returns_h=0.1).requests(1, 100, np.random.default_rng(1)) for share in (0, 1)
    )
    assert len(once) / (once.images.max() + 1) == pytest.approx(9 / 2, abs=0.02)
    assert len(again) / (again.images.max() + 1) == pytest.approx(19 / 2, abs=0.05)


def test_more_images_than_turns_are_rejected() -> None:
    with pytest.raises(InvalidValue, match="pictures = 6, turns = 5: pictures must not exceed turns"):
        Chat(pictures=6)
