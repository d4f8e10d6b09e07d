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


def frame(number: int, *, motion: float = 0.1, codec: Codec = Codec.INT8, shape: tuple[int, int] = SHAPE) -> Payload:
    """Return features of a fixed scene plus per-frame noise."""
    scene = np.random.default_rng(1).standard_normal(shape).astype(np.float32)
    noise = np.random.default_rng(100 + number).standard_normal(shape).astype(np.float32)
    return encode(scene + motion * noise * (number > 0), FeatureKey(bytes([number]) * 32, ENCODER), codec=codec)


@pytest.mark.parametrize("codec", [Codec.INT8, Codec.CHANNELS])
@pytest.mark.parametrize("motion", [0.0, 1e-4, 0.01, 0.1])
def test_delta_round_trips_exactly(motion: float, codec: Codec) -> None:
    base, current = frame(0, codec=codec), frame(1, motion=motion, codec=codec)
    diff = delta.encode_delta(base, current)
    assert diff is not None
    assert len(diff) < delta.DELTA_FRACTION_MAX * current.nbytes
    assert delta.apply_delta(base, diff) == bytes(current.data)


def test_static_scene_yields_tiny_delta() -> None:
    base, current = frame(0), frame(1, motion=0.0)
    diff = delta.encode_delta(base, current)
    assert diff is not None
    assert len(diff) < 0.1 * current.nbytes


@pytest.mark.parametrize(
    "base",
    [frame(0, codec=Codec.FLOAT16), frame(0, shape=(64, 191)), frame(3, motion=50.0)],
    ids=["other codec", "other shape", "other scene"],
)
def test_dissimilar_payloads_yield_no_delta(base: Payload) -> None:
    assert delta.encode_delta(base, frame(1)) is None


def test_unrelated_image_is_rejected_from_a_sample(monkeypatch):
    key, rng = FeatureKey(bytes(32), EncoderIdentity("vit", "1", bytes(32))), np.random.default_rng(0)
    base, other = (encode(rng.standard_normal((196, 768), np.float32), key) for _ in range(2))
    sizes, compress = [], delta.compress
    monkeypatch.setattr(delta, "compress", lambda data: sizes.append(data.nbytes) or compress(data))
    assert delta.encode_delta(base, other) is None
    assert sizes == [16 * 768]


def test_compressed_payloads_yield_no_delta() -> None:
    blank = encode(np.ones(SHAPE, np.float32), FeatureKey(b"b" * 32, ENCODER), codec=Codec.INT8)
    assert not delta.may_be_base(blank)
    assert delta.encode_delta(blank, blank) is None


def test_the_checksum_reveals_a_wrong_base() -> None:
    current = frame(1, motion=0.01)
    diff = delta.encode_delta(frame(0), current)
    assert diff is not None
    with pytest.raises(CorruptPayload):
        parse(delta.apply_delta(frame(2), diff), current.key.packed)


def test_corrupt_delta_never_yields_wrong_payload() -> None:
    base, current = frame(0), frame(1, motion=0.01)
    diff = delta.encode_delta(base, current)
    assert diff is not None
    rng, undetected = random.Random(1), 0
    for _ in range(200):
        corrupt = bytearray(diff)
        corrupt[rng.randrange(len(diff))] ^= 1 << rng.randrange(8)
        with suppress(CorruptPayload):  # A zstd frame has one or two unused bits.
            assert parse(delta.apply_delta(base, corrupt), current.key.packed).data == current.data
            undetected += 1
    assert undetected < 3
    for size in (0, 10, 127, 128, 300, 500, len(diff) - 1):
        with pytest.raises(CorruptPayload):
            parse(delta.apply_delta(base, diff[:size]), current.key.packed)


def test_decompressed_delta_is_bounded_by_base_size() -> None:
    small, large = frame(0, shape=(64, 192)), frame(0, shape=(64, 1024))
    diff = delta.encode_delta(large, frame(1, motion=0.0, shape=(64, 1024)))
    assert diff is not None
    with pytest.raises(CorruptPayload, match="at most 12288"):
        delta.apply_delta(small, diff)


def test_deltas_are_worthwhile_on_slow_links() -> None:
    assert delta.is_worthwhile(100e6 / 8)
    assert not delta.is_worthwhile(1e9 / 8)
