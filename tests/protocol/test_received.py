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
    pytest.skip("the C extension is not built or is disabled", allow_module_level=True)

ENCODER = EncoderIdentity.declared("mine", "1")
DIGESTS = [bytes([n]) * 32 for n in range(3)]
CHECKED_FROM = 16


def make_payload(digest: bytes, codec: Codec, tokens: int, dim: int, seed: int = 0) -> Payload:
    values = np.random.default_rng(seed).standard_normal((tokens, dim), np.float32)
    return encode(values, FeatureKey(digest, ENCODER), codec=codec)


def read(payloads: bytes, digests: list[bytes], template: Payload, min_fidelity: float = -1.0) -> list[np.ndarray]:
    out = np.full((len(digests), template.tokens, template.dim), 7, np.float32)
    count = native.read_payloads(payloads, b"".join(digests), template.data[: template.body_offset], min_fidelity, out)
    assert (out[count + 1 :] == 7).all()
    return list(out[:count])


def with_checksum(data: bytearray) -> bytearray:
    struct.pack_into("<Q", data, 8, xxh3_64_intdigest(data[CHECKED_FROM:]))
    return data


@pytest.mark.parametrize("codec", Codec)
def test_batch_decode_matches_parse(codec: Codec) -> None:
    payloads = [make_payload(digest, codec, 9, 70, seed) for seed, digest in enumerate(DIGESTS)]
    arrays = read(b"".join(payload.data for payload in payloads), DIGESTS, payloads[0])
    assert [array.tobytes() for array in arrays] == [payload.array().tobytes() for payload in payloads]


def test_batch_accepts_different_write_stamps_up_to_the_limit():
    versions = [EntryVersion(1, 5), EntryVersion(STAMP_MAX, 6), EntryVersion(STAMP_MAX + 1, 7)]
    payloads = [
        make_payload(digest, Codec.INT8, 9, 70).with_entry_version(version)
        for digest, version in zip(DIGESTS, versions, strict=True)
    ]
    assert len(read(b"".join(payload.data for payload in payloads), DIGESTS, payloads[0])) == 2


def test_the_checksum_is_right_for_every_size() -> None:
    for dim in range(61, 1200):
        payload = make_payload(DIGESTS[0], Codec.INT8, 1, dim, dim)
        assert len(read(bytes(payload.data), DIGESTS[:1], payload)) == 1, dim
    assert read(bytes((tiny := make_payload(DIGESTS[0], Codec.INT8, 1, 4)).data), DIGESTS[:1], tiny) == []


@pytest.mark.parametrize("codec", Codec)
def test_corruption_rejected_by_parse_is_also_rejected(codec: Codec) -> None:
    rng, template = random.Random(codec), make_payload(DIGESTS[0], codec, 5, 33)
    numbers = [0, 1, 0x7F80, 0x7C00, 0x8000, 0x3F80, 0xFFFF]
    accepted = 0
    for _ in range(1500):
        data, min_fidelity = bytearray(template.data), rng.choice([-1.0, 0.9, 1.0])
        at = rng.choice([rng.randrange(template.body_offset), rng.randrange(template.body_offset, len(data) - 2)])
        if rng.random() < 0.5:
            data[at] ^= 1 << rng.randrange(8)
        else:
            struct.pack_into("<H", data, at, rng.choice(numbers))
        if rng.random() < 0.9:
            with_checksum(data)
        arrays = read(bytes(data), DIGESTS[:1], template, min_fidelity)
        try:
            payload = parse(bytes(data), template.key.packed)
        except CorruptPayload:
            assert not arrays
            continue
        assert not arrays or payload.fidelity >= min_fidelity
        assert all(array.tobytes() == payload.array().tobytes() for array in arrays)
        accepted += len(arrays)
    assert accepted > 250


def test_possible_overflow_falls_back_to_parse() -> None:
    for codec, offset in ((Codec.INT8, 0), (Codec.CHANNELS, 8 * 33)):
        template = make_payload(DIGESTS[0], codec, 5, 33)
        for scale in (3e36, 3e38, np.inf, np.nan, 0.0, -1.0):
            data = bytearray(template.data)
            struct.pack_into("<f", data, template.body_offset + offset, scale)
            assert read(bytes(with_checksum(data)), DIGESTS[:1], template) == [], scale


def test_batch_stops_at_first_invalid_payload() -> None:
    payloads = [make_payload(digest, Codec.INT8, 9, 70) for digest in DIGESTS]
    batch = b"".join(payload.data for payload in payloads)
    assert len(read(batch, [DIGESTS[0], DIGESTS[2], DIGESTS[2]], payloads[0])) == 1, "wrong image"
    other = encode(payloads[1].array(), FeatureKey(DIGESTS[1], EncoderIdentity.declared("mine", "2")), codec=Codec.INT8)
    assert len(read(batch.replace(payloads[1].data, other.data), DIGESTS, payloads[0])) == 1, "wrong encoder"
    assert len(read(batch, DIGESTS, payloads[0], payloads[0].fidelity)) >= 1
    assert read(batch, DIGESTS, payloads[0], 1.0) == [], "fidelity too low"


def test_buffers_of_another_size_are_refused() -> None:
    payload = make_payload(DIGESTS[0], Codec.INT8, 9, 70)
    data, header, out = bytes(payload.data), bytes(payload.data[: payload.body_offset]), np.zeros((9, 70), np.float32)
    valid = [data, DIGESTS[0], header, -1.0, out]
    assert native.read_payloads(*valid) == 1
    compressed, with_note = bytearray(header), bytearray(header)
    compressed[41] = with_note[56] = 1
    invalid = [
        (0, data[1:]), (0, data + data), (0, b""), (1, DIGESTS[0][1:]), (1, b""), (1, DIGESTS[0] * 2),
        (2, header[:127]), (2, header[:-1]), (2, bytes(compressed)), (2, bytes(with_note)),
        (4, out[1:]), (4, out.astype(np.float64)),
    ]  # fmt: skip
    for at, value in invalid:
        with pytest.raises(ValueError, match=r"of other sizes|without a note"):
            native.read_payloads(*valid[:at], value, *valid[at + 1 :])
    for at, byte in ((20, 255), (40, 9)):  # tokens, codec
        damaged = bytearray(header)
        damaged[at : at + 4] = bytes([byte]) * 4
        with pytest.raises(ValueError, match=r"shape|codec|other sizes|without"):
            native.read_payloads(*valid[:2], damaged, *valid[3:])
