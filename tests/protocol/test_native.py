"""The C extension matches numpy bit for bit and stays within its buffers."""

from __future__ import annotations

import mmap
import threading
from typing import Any

import numpy as np
import pytest
from edgecache.client.images.pixel_files import pack_bmp_rows
from edgecache.protocol import native
from edgecache.protocol.codecs import Body, Codec
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.input_tensor import FloatType, InputTensor, cast_floats
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import Payload, encode
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray
from PIL import Image

from tests.seeds import examples

if not native.is_built:
    pytest.skip("the C extension is not built or is disabled", allow_module_level=True)

KEY = FeatureKey(bytes(32), EncoderIdentity.declared("mine", "1"))


def _with_numpy(function: Any, *arguments: Any, **kwargs: Any) -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native, "is_built", False)
        return function(*arguments, **kwargs)


def _body(codec: Codec, tokens: int, dim: int, seed: int) -> bytes:
    """Return a body of random bits, including scales and floats that no valid payload has."""
    return np.random.default_rng(seed).bytes(codec.body_bytes(tokens, dim))


def _bit_equal(one: NDArray[np.float32], other: NDArray[np.float32]) -> bool:
    """Return whether the arrays are bit-identical, ignoring NaN payloads."""
    is_nan = np.isnan(other)
    return one.shape == other.shape and bool(
        (np.isnan(one) == is_nan).all() and (one.view(np.uint32) == other.view(np.uint32))[~is_nan].all()
    )


# -- reading -----------------------------------------------------------------------------------------------------------


@given(st.sampled_from(Codec), st.integers(0, 40), st.integers(0, 70), st.integers(0, 9), st.integers(0, 2**32))
def test_decode_matches_numpy_for_every_codec(codec: Codec, tokens: int, dim: int, at: int, seed: int) -> None:
    body = _body(codec, tokens, dim, seed)
    out = np.full((tokens + 2, dim), 7, np.float32)
    native.decode(bytes(at) + body, at, codec, tokens, dim, out[1:-1])
    with np.errstate(all="ignore"):
        assert _bit_equal(out[1:-1], _with_numpy(Body(codec, body, tokens, dim).rows, 0, tokens))
    assert (out[[0, -1]] == 7).all()


@given(st.sampled_from(Codec), st.integers(1, 30), st.tuples(*[st.integers(0, 32)] * 2), st.integers(1, 9))
def test_partial_decode_matches_numpy(codec: Codec, tokens: int, span: tuple[int, int], step: int) -> None:
    body = Body(codec, _body(codec, tokens, 5, tokens), tokens, 5)
    with np.errstate(all="ignore"):
        assert _bit_equal(body.rows(*span, step), _with_numpy(body.rows, *span, step))


@pytest.mark.parametrize("kind", [FloatType.FLOAT16, FloatType.BFLOAT16])
def test_all_16_bit_values_convert_like_numpy(kind: FloatType) -> None:
    bits = np.arange(1 << 16, dtype=np.uint16).reshape(256, 256)
    tensor = InputTensor(bits if kind is FloatType.BFLOAT16 else bits.view(np.float16), kind)
    wide = tensor.rows(0, 256)
    with np.errstate(invalid="ignore"):  # Arm processors report a NaN
        assert _bit_equal(wide, _with_numpy(tensor.rows, 0, 256))
    is_number = ~np.isnan(wide)
    assert (cast_floats(wide, kind).view(np.uint16) == bits)[is_number].all()


@given(st.integers(0, 2**32))
def test_rounding_to_16_bits_matches_numpy(seed: int) -> None:
    values = np.random.default_rng(seed).integers(0, 2**32, (3, 999), np.uint32).view(np.float32)
    values = np.where(np.isnan(values), np.float32(1), values)
    halfway = np.arange(0x0800, 0x7000, 7, np.uint32)[None, :] << 13 | 0x1000  # Halfway between two float16 values.
    for wide in (values, values * np.float32(1e-30), halfway.view(np.float32)):
        for kind in FloatType:
            with np.errstate(all="ignore"):
                expected = _with_numpy(cast_floats, wide, kind)
            assert cast_floats(wide, kind).tobytes() == expected.tobytes()


@pytest.mark.parametrize("codec", Codec)
def test_out_of_bounds_body_is_rejected(codec: Codec) -> None:
    body, out = _body(codec, 3, 5, 0), np.empty((3, 5), np.float32)
    for part, at in ((body[:-1], 0), (body, 1), (body, -1), (body, 1 << 62), (b"", 0)):
        with pytest.raises(ValueError, match=f"a body of {len(body)} bytes at offset {at} of a buffer of {len(part)}"):
            native.decode(part, at, codec, 3, 5, out)


def test_shapes_and_arrays_that_do_not_fit_are_refused() -> None:
    body, out = bytes(64), np.zeros((2, 4), np.float32)
    for tokens, dim in ((-1, 4), (4, -1), (1 << 40, 1 << 40), (1 << 62, 4)):
        with pytest.raises(ValueError, match="shape"):
            native.decode(body, 0, Codec.INT8, tokens, dim, out)
    for codec in (-1, 5):
        with pytest.raises(ValueError, match=f"codec {codec}: 0 to 4"):
            native.decode(body, 0, codec, 2, 4, out)
    with pytest.raises(ValueError, match="out of 32 bytes, expected 36"):
        native.decode(body, 0, Codec.INT8, 3, 3, out)
    for first, step in ((-1, 1), (2, 1), (3, 1), (0, 0), (0, -1), (0, 3), (1, 2**62)):
        with pytest.raises(ValueError, match=f"out of 32 bytes for every {step}. of 3 tokens, from {first} on"):
            native.decode(body, 0, Codec.INT8, 3, 4, out, first, step)
    with pytest.raises(OverflowError):
        native.decode(body, 1 << 70, Codec.INT8, 2, 4, out)
    for invalid in (out[:, ::2], bytes(32)):  # not contiguous, and read-only
        with pytest.raises((BufferError, ValueError, TypeError)):
            native.decode(body, 0, Codec.INT8, 2, 2, invalid)
    assert not out.any()


# -- writing -----------------------------------------------------------------------------------------------------------


def _features(seed: int, tokens: int, dim: int, kind: FloatType, layout: str) -> InputTensor:
    """Imitate a vision transformer's features, with some unusual tokens and magnitudes."""
    rng = np.random.default_rng(seed)
    array = rng.standard_normal((tokens, dim)) * np.exp(rng.uniform(0, 3) * rng.standard_normal(dim))
    array = (array + rng.uniform(0, 9) * rng.standard_normal(dim)).astype(np.float32)
    array *= rng.choice([1, 1, 1, 1e-4, 1e4, 1e-30, 1e30])
    for token in np.flatnonzero(rng.random(tokens) < 0.1):
        array[token] = [0, -0.0, 1e-42, 3, np.sign(array[token])][rng.integers(5)]
    if kind is not FloatType.FLOAT32:
        array = np.clip(array, -6e4, 6e4)
    typed = cast_floats(array, kind)
    match layout:
        case "every second":
            wide = np.zeros((2 * tokens, 2 * dim), typed.dtype)
            wide[::2, ::2] = typed
            typed = wide[::2, ::2]
        case "Fortran":
            typed = np.asfortranarray(typed)
        case "swapped bytes":
            typed = typed.astype(typed.dtype.newbyteorder())
    return InputTensor(typed, kind)


FEATURES = st.builds(
    _features, st.integers(0, 2**32), st.integers(1, 400), st.integers(1, 300), st.sampled_from(FloatType),
    st.sampled_from(["plain", "plain", "every second", "Fortran", "swapped bytes"]),
)  # fmt: skip


@settings(max_examples=examples(200))
@given(FEATURES, st.sampled_from([None, None, *Codec]))
def test_encoded_payload_matches_numpy(features: InputTensor, codec: Codec | None) -> None:
    results: list[Payload | str] = []
    for encoder in (encode, lambda *args, **kwargs: _with_numpy(encode, *args, **kwargs)):
        try:
            results.append(encoder(features, KEY, codec=codec))
        except InvalidValue as error:  # The value is out of range for float16.
            results.append(str(error))
    actual, expected = results
    if isinstance(actual, str) or isinstance(expected, str):
        assert actual == expected
        return
    assert (actual.codec, actual.compression) == (expected.codec, expected.compression)
    assert actual.data[actual.body_offset :] == expected.data[expected.body_offset :]
    assert actual.fidelity == pytest.approx(expected.fidelity, abs=1e-6)


def test_chunked_statistics_match_numpy() -> None:
    array = np.random.default_rng(0).standard_normal((97, 8192), np.float32)  # Tokens are measured 32 at a time.
    array[:, :9] *= 300
    actual, expected = encode(array, KEY), _with_numpy(encode, array, KEY)
    assert actual.codec is Codec.CHANNELS
    assert actual.data[actual.body_offset :] == expected.data[expected.body_offset :]


@pytest.mark.parametrize("kind", FloatType)
@pytest.mark.parametrize("codec", [None, *Codec])
@pytest.mark.parametrize("tokens", [1, 9])
def test_error_locates_non_finite_value(kind: FloatType, codec: Codec | None, tokens: int) -> None:
    for bad in (np.nan, np.inf, -np.inf):
        array = np.random.default_rng(1).standard_normal((tokens, 40), np.float32)
        array[-1, 33] = bad
        with pytest.raises(InvalidValue, match=f"{bad} at token {tokens - 1}, column 33: features must be finite"):
            encode(InputTensor(_with_numpy(cast_floats, array, kind), kind), KEY, codec=codec)


def test_encode_rejects_wrong_buffer_sizes() -> None:
    valid: list[Any] = [
        np.ones((3, 4), np.float32), FloatType.FLOAT32, 3, 4, Codec.INT8,
        bytearray(24), np.ones(4, np.float32), np.ones(3), 9.0,
    ]  # fmt: skip
    assert native.encode(*valid) == 0
    invalid = {
        0: np.ones(11, np.float32),
        1: 3,
        2: 2,
        3: 5,
        4: 7,
        5: bytearray(23),
        6: np.ones(3, np.float32),
        7: np.ones(2),
    }
    for at, value in invalid.items():
        with pytest.raises(ValueError, match=r"expected|: 0 to"):
            native.encode(*valid[:at], value, *valid[at + 1 :])
    measured: list[Any] = [*valid[:4], 2, *np.empty((3, 4), np.float32), np.empty(3)]
    assert native.measure(*measured) is False  # all channels are constant
    invalid = {0: b"", 1: -1, 4: 0, 5: np.empty(5, np.float32), 7: np.empty(3, np.float32), 8: np.empty(4)}
    for at, value in invalid.items():
        with pytest.raises(ValueError, match=r"expected|: 0 to|: at least 1"):
            native.measure(*measured[:at], value, *measured[at + 1 :])
    for values, out in ((bytes(8), bytearray(2)), (bytes(7), bytearray(2)), (bytes(8), bytearray(5))):
        with pytest.raises(ValueError, match=f"{len(values)} bytes of type 0 to {len(out)} of type 1"):
            native.convert(values, 0, out, 1)


# -- shared memory -----------------------------------------------------------------------------------------------------


def test_atomic_store_and_load_round_trip() -> None:
    with mmap.mmap(-1, 4096) as memory:
        native.store_release(memory, 4088, 2**64 - 1)
        native.fence()
        assert native.load_acquire(memoryview(memory).toreadonly(), 4088) == 2**64 - 1
        assert memory[4080:4088] == bytes(8)
        for at, reason in ((4089, "of a buffer of 4096"), (-8, "at offset -8"), (12, "no multiple of 8")):
            with pytest.raises(ValueError, match=reason):
                native.load_acquire(memory, at)
            with pytest.raises(ValueError, match=reason):
                native.store_release(memory, at, 1)
        with pytest.raises(OverflowError):
            native.store_release(memory, 0, -1)
        with pytest.raises((BufferError, TypeError)):
            native.store_release(bytes(8), 0, 1)


@given(st.integers(0, 2**32), st.sampled_from([0, 65536 + 64, 70_000, 2**63]))
def test_corrupt_index_causes_no_out_of_bounds_read(seed: int, entries_at: int) -> None:
    rng = np.random.default_rng(seed)
    memory, key = np.zeros(20_000, np.uint64), rng.bytes(64)
    memory[1:3] = rng.choice([1, 2, 7, 2**61]), entries_at
    candidates = [0, 1, 2, 3, 8, 65536, 160_000, 2**32 + 2, 2**63, 2**64 - 64]
    memory[8192:] = rng.choice(np.array(candidates, np.uint64), 20_000 - 8192)
    for number in range(1, 90):  # Entries with this key and arbitrary other fields.
        at = entries_at // 8 + 16 * number
        if at + 16 <= len(memory):
            memory[at + 8 : at + 16] = np.frombuffer(key, np.uint64)
    page, out, metadata = np.zeros(1024, np.uint64), np.zeros((2, 3), np.float32), bytearray(64)
    assert native.read_shared(memory, page, key, -1.0, 2, 3, out, metadata) <= native.has_shared(memory, key)
    out, metadata = np.zeros((16, 2, 3), np.float32), bytearray(16 * 64)  # A batch also prefetches.
    assert native.read_shared(memory, page, 16 * key, -1.0, 2, 3, out, metadata) in (0, 16)


def test_release_store_publishes_earlier_writes() -> None:
    memory, rounds = np.zeros(2, np.uint64), 2000

    def write() -> None:
        for number in range(1, rounds + 1):
            memory[1] = number
            native.store_release(memory, 0, number)

    writer = threading.Thread(target=write)
    writer.start()
    seen = 0
    while seen < rounds:
        seen = native.load_acquire(memory, 0)
        assert memory[1] >= seen
    writer.join()


@pytest.mark.parametrize("kind", FloatType)
@pytest.mark.parametrize("scale", [0.0, 1e-20, 1e-3, 1.0])
@pytest.mark.parametrize("dim", [1, 5, 768])
def test_embeddings_are_quantized_as_by_numpy(kind: FloatType, scale: float, dim: int) -> None:
    values = np.random.default_rng(dim).standard_normal((1, dim), np.float32) * np.float32(scale)
    for outlier in (1, 1000):
        values[0, 0] *= outlier
        tensor = InputTensor(cast_floats(values, kind), kind)
        actual, expected = encode(tensor, KEY), _with_numpy(encode, tensor, KEY)
        assert actual.data[actual.body_offset :] == expected.data[expected.body_offset :]
        assert actual.fidelity == pytest.approx(expected.fidelity, abs=1e-6)


def test_put_kernels_reject_buffers_of_the_wrong_size() -> None:
    with pytest.raises(ValueError, match="body of 11 bytes"):
        native.quantize_embedding(bytes(32), FloatType.FLOAT32, 1, 8, bytearray(11))
    with pytest.raises(ValueError, match="2 tokens"):
        native.quantize_embedding(bytes(64), FloatType.FLOAT32, 2, 8, bytearray(12))
    with pytest.raises(ValueError, match="body of 11 bytes"):
        native.is_body_valid(bytes(11), Codec.INT8, 1, 8)


@pytest.mark.parametrize("width", [1, 5, 6, 7, 33])
def test_pillow_images_are_packed_like_arrays(width: int) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (3, width, 3), np.uint8)
    _, array = Image.fromarray(pixels).__arrow_c_array__()
    assert native.pack_arrow_bmp(array, 1, 3, width) == _with_numpy(pack_bmp_rows, pixels[1:])
    with pytest.raises(ValueError, match="4 rows"):
        native.pack_arrow_bmp(array, 0, 4, width)
