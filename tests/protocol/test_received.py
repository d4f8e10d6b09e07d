"""The C batch decoder agrees with `payload.parse`."""

from __future__ import annotations

import random
import struct

import numpy as np
import pytest
from edgecache.protocol import native
from edgecache.protocol.errors import CorruptPayload
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import STAMP_MAX, Codec, EntryVersion, Payload, encode, parse
from xxhash import xxh3_64_intdigest

if not native.is_built:
    pytest.skip("the part in C was not built here, or is left out", allow_module_level=True)

MINE = EncoderIdentity.declared("mine", "1")
DIGESTS = [bytes([n]) * 32 for n in range(3)]
CHECKED_FROM = 16


def made(digest: bytes, codec: Codec, tokens: int, dim: int, seed: int = 0) -> Payload:
    values = np.random.default_rng(seed).standard_normal((tokens, dim), np.float32)
    return encode(values, FeatureKey(digest, MINE), codec=codec)


def read(payloads: bytes, digests: list[bytes], like: Payload, min_fidelity: float = -1.0) -> list[np.ndarray]:
    out = np.full((len(digests), like.tokens, like.dim), 7, np.float32)
    right = native.read_payloads(payloads, b"".join(digests), like.data[: like.body_offset], min_fidelity, out)
    assert (out[right + 1 :] == 7).all()
    return list(out[:right])


def with_checksum(data: bytearray) -> bytearray:
    struct.pack_into("<Q", data, 8, xxh3_64_intdigest(data[CHECKED_FROM:]))
    return data


@pytest.mark.parametrize("codec", Codec)
def test_batch_decode_matches_parse(codec: Codec) -> None:
    payloads = [made(digest, codec, 9, 70, seed) for seed, digest in enumerate(DIGESTS)]
    arrays = read(b"".join(one.data for one in payloads), DIGESTS, payloads[0])
    assert [array.tobytes() for array in arrays] == [one.array().tobytes() for one in payloads]


def test_batch_accepts_different_write_stamps_up_to_the_limit():
    labels = [EntryVersion(1, 5), EntryVersion(STAMP_MAX, 6), EntryVersion(STAMP_MAX + 1, 7)]
    payloads = [
        made(digest, Codec.INT8, 9, 70).with_entry_version(label) for digest, label in zip(DIGESTS, labels, strict=True)
    ]
    assert len(read(b"".join(payload.data for payload in payloads), DIGESTS, payloads[0])) == 2


def test_the_checksum_is_right_for_every_size() -> None:
    for dim in range(61, 1200):
        payload = made(DIGESTS[0], Codec.INT8, 1, dim, dim)
        assert len(read(bytes(payload.data), DIGESTS[:1], payload)) == 1, dim
    assert read(bytes((tiny := made(DIGESTS[0], Codec.INT8, 1, 4)).data), DIGESTS[:1], tiny) == []


@pytest.mark.parametrize("codec", Codec)
def test_corruption_rejected_by_parse_is_also_rejected(codec: Codec) -> None:
    chance, like = random.Random(codec), made(DIGESTS[0], codec, 5, 33)
    numbers = [0, 1, 0x7F80, 0x7C00, 0x8000, 0x3F80, 0xFFFF]
    taken = 0
    for _ in range(1500):
        data, least = bytearray(like.data), chance.choice([-1.0, 0.9, 1.0])
        at = chance.choice([chance.randrange(like.body_offset), chance.randrange(like.body_offset, len(data) - 2)])
        if chance.random() < 0.5:
            data[at] ^= 1 << chance.randrange(8)
        else:
            struct.pack_into("<H", data, at, chance.choice(numbers))
        if chance.random() < 0.9:
            with_checksum(data)
        arrays = read(bytes(data), DIGESTS[:1], like, least)
        try:
            payload = parse(bytes(data), like.key.packed)
        except CorruptPayload:
            assert not arrays
            continue
        assert not arrays or payload.fidelity >= least
        assert all(array.tobytes() == payload.array().tobytes() for array in arrays)
        taken += len(arrays)
    assert taken > 250


def test_possible_overflow_falls_back_to_parse() -> None:
    for codec, offset in ((Codec.INT8, 0), (Codec.CHANNELS, 8 * 33)):
        like = made(DIGESTS[0], codec, 5, 33)
        for scale in (3e36, 3e38, np.inf, np.nan, 0.0, -1.0):
            data = bytearray(like.data)
            struct.pack_into("<f", data, like.body_offset + offset, scale)
            assert read(bytes(with_checksum(data)), DIGESTS[:1], like) == [], scale


def test_batch_stops_at_first_invalid_payload() -> None:
    payloads = [made(digest, Codec.INT8, 9, 70) for digest in DIGESTS]
    together = b"".join(one.data for one in payloads)
    assert len(read(together, [DIGESTS[0], DIGESTS[2], DIGESTS[2]], payloads[0])) == 1, "another image's"
    other = encode(payloads[1].array(), FeatureKey(DIGESTS[1], EncoderIdentity.declared("mine", "2")), codec=Codec.INT8)
    assert len(read(together.replace(payloads[1].data, other.data), DIGESTS, payloads[0])) == 1, "another encoder's"
    assert len(read(together, DIGESTS, payloads[0], payloads[0].fidelity)) >= 1
    assert read(together, DIGESTS, payloads[0], 1.0) == [], "not near enough"


def test_buffers_of_another_size_are_refused() -> None:
    payload = made(DIGESTS[0], Codec.INT8, 9, 70)
    data, header, out = bytes(payload.data), bytes(payload.data[: payload.body_offset]), np.zeros((9, 70), np.float32)
    right = [data, DIGESTS[0], header, -1.0, out]
    assert native.read_payloads(*right) == 1
    compressed, noted = bytearray(header), bytearray(header)
    compressed[41] = noted[56] = 1
    wrong = [
        (0, data[1:]), (0, data + data), (0, b""), (1, DIGESTS[0][1:]), (1, b""), (1, DIGESTS[0] * 2),
        (2, header[:127]), (2, header[:-1]), (2, bytes(compressed)), (2, bytes(noted)),
        (4, out[1:]), (4, out.astype(np.float64)),
    ]  # fmt: skip
    for at, value in wrong:
        with pytest.raises(ValueError, match=r"of other sizes|without a note"):
            native.read_payloads(*right[:at], value, *right[at + 1 :])
    for at, byte in ((20, 255), (40, 9)):  # tokens, codec
        damaged = bytearray(header)
        damaged[at : at + 4] = bytes([byte]) * 4
        with pytest.raises(ValueError, match=r"shape|codec|other sizes|without"):
            native.read_payloads(*right[:2], damaged, *right[3:])
