"""Payloads round-trip within their reported fidelity."""

from __future__ import annotations

import struct
from typing import Any

import numpy as np
import pytest
import xxhash
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.fidelity import ChannelStats
from edgecache.protocol.input_tensor import InputTensor
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import LZ4_FRACTION_MAX, Codec, Compression, encode, parse
from edgecache.protocol.quantization import quantize
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst
from numpy.typing import NDArray

from .helpers import CODECS, ENCODER, KEY, random_features, repetitive_features

pytestmark = pytest.mark.usefixtures("either_way")
NAMES = st.text(st.characters(min_codepoint=0x21, max_codepoint=0x7E, exclude_characters="@"), min_size=1, max_size=200)
KEYS = st.builds(
    FeatureKey,
    st.binary(min_size=32, max_size=32),
    st.builds(EncoderIdentity, NAMES, NAMES.map(lambda name: name[:64]), st.binary(min_size=32, max_size=32)),
)
SHAPES = npst.array_shapes(min_dims=2, max_dims=2, max_side=40)
FINITE = st.floats(width=32, allow_nan=False, allow_infinity=False)
ARRAYS = npst.arrays(np.float32, SHAPES, elements=FINITE)


# -- round trips ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@given(ARRAYS, KEYS)
def test_float32_round_trips_exactly(array: NDArray[np.float32], key: FeatureKey) -> None:
    payload = parse(bytes(encode(array, key, codec=Codec.FLOAT32).data), key.packed)
    assert payload.array().tobytes() == array.tobytes()
    assert (payload.key, payload.fidelity, payload.codec) == (key, 1.0, Codec.FLOAT32)


@given(ARRAYS)
def test_int8_error_is_within_half_a_scale(array: NDArray[np.float32]) -> None:
    payload = parse(bytes(encode(array, KEY, codec=Codec.INT8).data), KEY.packed)
    scales = quantize(array).scales[:, None].astype(np.float64)
    error = np.abs(payload.array().astype(np.float64) - array)
    assert (error <= scales / 2 + np.abs(array) * 2.0**-22).all()


def test_float16_preserves_representable_values() -> None:
    values = np.arange(2**16, dtype=np.uint16).view(np.float16)
    array = values[np.isfinite(values)].reshape(-1, 256)
    payload = parse(bytes(encode(array, KEY, codec=Codec.FLOAT16).data), KEY.packed)
    assert np.array_equal(payload.array(), array.astype(np.float32))


@given(ARRAYS, st.sampled_from([None, *Codec]), st.floats(-1, 1))
def test_encode_and_parse_agree_on_header(array: NDArray[np.float32], codec: Codec | None, min_fidelity: float) -> None:
    try:
        encoded = encode(array, KEY, codec=codec, min_fidelity=min_fidelity)
    except InvalidValue:
        assert codec in (Codec.FLOAT16, Codec.BFLOAT16, Codec.CHANNELS)
        underflows = codec is Codec.CHANNELS and ((array != 0) & (np.abs(array) < np.finfo(np.float32).tiny)).any()
        assert underflows or np.abs(array).max() > (65504 if codec is Codec.FLOAT16 else 3e38)
        return
    parsed = parse(bytes(encoded.data))
    assert (parsed.fidelity, parsed.codec, parsed.compression) == (encoded.fidelity, encoded.codec, encoded.compression)
    assert parsed.array().tobytes() == encoded.array().tobytes()
    if codec is None:
        assert parsed.fidelity >= min_fidelity


def test_the_smallest_codec_that_is_good_enough_is_used() -> None:
    array = random_features(8, 64)
    assert encode(array, KEY).codec is Codec.INT8
    assert encode(array, KEY, min_fidelity=0.99999).codec is Codec.FLOAT16
    assert encode(array, KEY, min_fidelity=1.0).codec is Codec.FLOAT32
    assert encode(array * 1e6, KEY, min_fidelity=0.99999).codec is Codec.FLOAT32  # float16 is limited to 65504


@given(st.integers(0, 10_000), st.floats(0.9, 1.0))
def test_a_fidelity_is_never_rounded_up(seed: int, min_fidelity: float) -> None:
    array = np.random.default_rng(seed).standard_normal((2, 9), np.float32)
    payload = encode(array, KEY, min_fidelity=min_fidelity)
    assert payload.fidelity >= min_fidelity
    if payload.fidelity < 1:
        measured = ChannelStats(InputTensor.from_array(array)).fidelity(0, array, payload.array())
        assert payload.fidelity <= measured + 1e-9  # C sums in another order. One step of float32 is 6e-8.
        assert payload.fidelity == pytest.approx(measured, abs=1e-7)


@pytest.mark.parametrize("codec", Codec)
@pytest.mark.parametrize("factory", [random_features, repetitive_features])
def test_an_array_is_float32_in_c_order_and_read_only(codec: Codec, factory: Any) -> None:
    array = encode(factory(16, 64), KEY, codec=codec).array()
    assert array.dtype == np.float32
    assert array.shape == (16, 64)
    assert array.flags.c_contiguous
    with pytest.raises(ValueError, match="read-only"):
        array[0, 0] = 1


@pytest.mark.parametrize("name_chars", [1, 60, 61, 62, 63, 64, 200])
def test_the_body_is_aligned_to_64_bytes_and_read_without_a_copy(name_chars: int) -> None:
    key = FeatureKey(KEY.digest, EncoderIdentity("n" * name_chars, "1", bytes(32)))
    array = random_features()
    data = bytes(encode(array, key, codec=Codec.FLOAT32).data)
    payload = parse(data)
    assert payload.body_offset % 64 == 0
    assert np.shares_memory(payload.array(), np.frombuffer(data, np.uint8))
    assert np.array_equal(np.frombuffer(data, "<f4", offset=payload.body_offset).reshape(4, 16), array)


def test_header_matches_documented_layout() -> None:
    payload = encode(random_features(), KEY, codec=Codec.INT8)
    data = bytes(payload.data)
    assert data[:16] == b"ECFP" + struct.pack("<IQ", 1, xxhash.xxh3_64_intdigest(data[16:]))
    assert struct.unpack_from("<IIIfQ", data, 16) == (192, 4, 16, payload.fidelity, 4 * 4 + 4 * 16)
    assert data[40:64] == bytes([Codec.INT8, Compression.NONE, len("edgecache/tiny"), 1]) + bytes(20)
    assert data[64:128] == KEY.digest + ENCODER.fingerprint
    assert data[128:192] == b"edgecache/tiny1".ljust(64, b"\0")
    assert np.array_equal(np.frombuffer(data, "<f4", 4, offset=192), quantize(random_features()).scales)


# -- compression ---------------------------------------------------------------------------------------------------


@given(npst.arrays(np.float32, SHAPES, elements=st.sampled_from([0.0, 1.0, 2.5, -3.0])), CODECS)
def test_compression_requires_ten_percent_saving(array: NDArray[np.float32], codec: Codec) -> None:
    payload = encode(array, KEY, codec=codec)
    full = codec.body_bytes(*array.shape)
    stored = payload.nbytes - payload.body_offset
    if payload.compression is Compression.NONE:
        assert stored == full
    else:
        assert stored <= LZ4_FRACTION_MAX * full
    assert parse(bytes(payload.data)).array().tobytes() == payload.array().tobytes()


def test_only_repetitive_features_are_compressed() -> None:
    assert encode(random_features(196, 768), KEY).compression is Compression.NONE
    repetitive = encode(repetitive_features(196, 768), KEY)
    assert repetitive.compression is Compression.LZ4
    assert repetitive.nbytes < 196 * 768 / 50
