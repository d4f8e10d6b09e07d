"""Delta encoding reconstructs a payload exactly or fails."""

from __future__ import annotations

import random
from contextlib import suppress

import numpy as np
import pytest
from edgecache.protocol import delta
from edgecache.protocol.errors import CorruptPayload
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import Codec, Payload, encode, parse

ENCODER = EncoderIdentity.declared("cameras", "1")
SHAPE = (64, 192)


def frame(number: int, *, moved: float = 0.1, codec: Codec = Codec.INT8, shape: tuple[int, int] = SHAPE) -> Payload:
    """Features of one scene, each frame with noise of its own."""
    scene = np.random.default_rng(1).standard_normal(shape).astype(np.float32)
    noise = np.random.default_rng(100 + number).standard_normal(shape).astype(np.float32)
    return encode(scene + moved * noise * (number > 0), FeatureKey(bytes([number]) * 32, ENCODER), codec=codec)


@pytest.mark.parametrize("codec", [Codec.INT8, Codec.CHANNELS])
@pytest.mark.parametrize("moved", [0.0, 1e-4, 0.01, 0.1])
def test_delta_round_trips_exactly(moved: float, codec: Codec) -> None:
    base, now = frame(0, codec=codec), frame(1, moved=moved, codec=codec)
    changes = delta.encode_delta(base, now)
    assert changes is not None
    assert len(changes) < delta.DELTA_FRACTION_MAX * now.nbytes
    assert delta.apply_delta(base, changes) == bytes(now.data)


def test_static_scene_yields_tiny_delta() -> None:
    base, now = frame(0), frame(1, moved=0.0)
    changes = delta.encode_delta(base, now)
    assert changes is not None
    assert len(changes) < 0.1 * now.nbytes


@pytest.mark.parametrize(
    "base",
    [frame(0, codec=Codec.FLOAT16), frame(0, shape=(64, 191)), frame(3, moved=50.0)],
    ids=["other codec", "other shape", "other scene"],
)
def test_dissimilar_payloads_yield_no_delta(base: Payload) -> None:
    assert delta.encode_delta(base, frame(1)) is None


def test_compressed_payloads_yield_no_delta() -> None:
    blank = encode(np.ones(SHAPE, np.float32), FeatureKey(b"b" * 32, ENCODER), codec=Codec.INT8)
    assert not delta.may_be_base(blank)
    assert delta.encode_delta(blank, blank) is None


def test_the_checksum_reveals_a_wrong_base() -> None:
    now = frame(1, moved=0.01)
    changes = delta.encode_delta(frame(0), now)
    assert changes is not None
    with pytest.raises(CorruptPayload):
        parse(delta.apply_delta(frame(2), changes), now.key.packed)


def test_corrupt_delta_never_yields_wrong_payload() -> None:
    base, now = frame(0), frame(1, moved=0.01)
    changes = delta.encode_delta(base, now)
    assert changes is not None
    rng, unnoticed = random.Random(1), 0
    for _ in range(200):
        broken = bytearray(changes)
        broken[rng.randrange(len(changes))] ^= 1 << rng.randrange(8)
        with suppress(CorruptPayload):  # zstd has a bit or two that say nothing
            assert parse(delta.apply_delta(base, broken), now.key.packed).data == now.data
            unnoticed += 1
    assert unnoticed < 3
    for size in (0, 10, 127, 128, 300, 500, len(changes) - 1):
        with pytest.raises(CorruptPayload):
            parse(delta.apply_delta(base, changes[:size]), now.key.packed)


def test_decompressed_delta_is_bounded_by_base_size() -> None:
    small, large = frame(0, shape=(64, 192)), frame(0, shape=(64, 1024))
    changes = delta.encode_delta(large, frame(1, moved=0.0, shape=(64, 1024)))
    assert changes is not None
    with pytest.raises(CorruptPayload, match="at most 12288"):
        delta.apply_delta(small, changes)


def test_deltas_are_worthwhile_on_slow_links() -> None:
    assert delta.is_worthwhile(100e6 / 8)
    assert not delta.is_worthwhile(1e9 / 8)
