"""Tests that socket responses are verified and that any invalid payload counts as a miss."""

from __future__ import annotations

import pickle
import random

import numpy as np
import pytest
import torch
from edgecache.client.models import RequestOptions
from edgecache.client.transports.payload_decoder import PayloadDecoder
from edgecache.protocol import messages, native, payload
from edgecache.protocol.codecs import Codec
from edgecache.protocol.input_tensor import FloatType, InputTensor, cast_floats
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.namespaces import Namespace, storage_digest

ENCODER, OTHER = EncoderIdentity.declared("mine", "1"), EncoderIdentity.declared("other", "1")
A, B = bytes(32), b"\1" * 32
OPTIONS = RequestOptions("mine", None, None)


@pytest.fixture(params=[True, False], ids=["in C", "in Python"])
def decoder(request, monkeypatch) -> PayloadDecoder:
    """A decoder that has already decoded this encoder's features, and so knows their layout."""
    if request.param and not native.is_built:
        pytest.skip("the C extension is not built or is disabled")
    monkeypatch.setattr(native, "is_built", request.param)
    decoder = PayloadDecoder("n", lambda call: None)
    assert decoder.decode(found(stored(B)), B, OPTIONS) is not None
    return decoder


def stored(digest: bytes, encoder: EncoderIdentity = ENCODER, shape=(1, 99), codec=None) -> bytes:
    values = np.random.default_rng(digest[0]).standard_normal(shape, np.float32)
    return bytes(payload.encode(values, FeatureKey(digest, encoder), codec=codec).data)


def found(data: bytes):
    return messages.Found(), memoryview(data)


def batch(payloads):
    """Return a batch response with these payloads, in which b"" stands for a miss."""
    sizes = [len(data) or messages.NOT_STORED for data in payloads]
    return messages.Batch(sizes), memoryview(b"".join(payloads))


def test_valid_payload_is_decoded(decoder) -> None:
    features, expected = decoder.decode(found(stored(A)), A, OPTIONS), payload.parse(stored(A))
    assert features.array.tobytes() == expected.array().tobytes()
    assert not features.array.flags.writeable
    assert (features.key, features.fidelity, features.codec) == (expected.key, expected.fidelity, "int8")
    assert (features.source, features.node, features.shape, features.note) == ("memory", "n", (1, 99), {})
    assert features.kept.codes.nbytes == 99
    sent = pickle.dumps(decoder.decode(found(stored(A)), A, OPTIONS))  # to another process
    assert pickle.loads(sent).key == features.key  # noqa: S301


@pytest.mark.parametrize(
    "response",
    [
        None,
        (messages.Missing(), memoryview(b"")),
        found(b""),
        found(stored(A)[:-1]),
        found(stored(A)[:-1] + b"\xff"),
        found(stored(B)),
        found(stored(A, OTHER)),
    ],
    ids=["silence", "a miss", "nothing", "cut off", "damaged", "another image's", "another encoder's"],
)
def test_invalid_response_is_a_miss(decoder, response) -> None:
    assert decoder.decode(response, A, OPTIONS) is None


def test_insufficient_fidelity_is_a_miss(decoder) -> None:
    assert decoder.decode(found(stored(A)), A, RequestOptions("mine", None, 0.99)) is not None
    assert decoder.decode(found(stored(A)), A, RequestOptions("mine", None, 1.0)) is None


def test_namespaced_payload_uses_a_derived_digest(decoder) -> None:
    options = RequestOptions("mine", None, None, Namespace("a secret of the program".replace(" ", "-")))
    assert decoder.decode(found(stored(A)), A, options) is None
    for _ in range(2):
        assert decoder.decode(found(stored(storage_digest(A, options.namespace))), A, options).key.digest == A


def test_each_payload_of_a_batch_is_verified(decoder) -> None:
    first, second = stored(A), stored(A)  # The second was requested under another digest.
    response = batch([first, b"", second])
    assert list(decoder.decode_batch(response, [A, b"\2" * 32, B], OPTIONS)) == [A]
    assert decoder.decode_batch(response, [A], OPTIONS) == {}, "the response is for other digests"
    assert decoder.decode_batch((messages.Batch([len(first) + 99]), memoryview(first)), [A], OPTIONS).keys() <= {A}
    assert decoder.decode_batch(None, [A], OPTIONS) == decoder.decode_batch(batch([]), [], OPTIONS) == {}


def test_c_and_python_agree_on_mixed_batches(decoder) -> None:
    rng, digests = random.Random(1), [bytes([n]) * 32 for n in range(9)]
    kinds = [{}, {}, {}, {"codec": Codec.FLOAT16}, {"shape": (3, 99)}, {"encoder": OTHER}]
    for _ in range(60):
        payloads = [stored(digest, **rng.choice(kinds)) for digest in digests]
        for index in rng.sample(range(9), rng.randrange(4)):
            damaged = bytearray(payloads[index])
            damaged[rng.randrange(len(damaged))] ^= 1
            payloads[index] = rng.choice([b"", bytes(damaged), payloads[index - 1]])
        expected = {}
        for digest, data in zip(digests, payloads, strict=True):
            try:
                expected[digest] = payload.parse(data, FeatureKey(digest, ENCODER).packed).array().tobytes()
            except payload.CorruptPayload:
                continue
        decoded = decoder.decode_batch(batch(payloads), digests, OPTIONS)
        assert {digest: features.array.tobytes() for digest, features in decoded.items()} == expected
        assert all(features.key.digest == digest for digest, features in decoded.items())


@pytest.mark.parametrize("is_exact", [False, True])
@pytest.mark.parametrize("kind", FloatType)
def test_tensor_is_a_copy_with_the_original_dtype_and_needs_no_second_decoding(decoder, monkeypatch, kind, is_exact):
    values = np.random.default_rng(0).standard_normal((2, 99), np.float32)
    values[0, :3] = -0.0, 1e-7, 1e-39  # The last two are subnormal in float16 and bfloat16.
    codec = payload.LOSSLESS_CODECS[kind] if is_exact else Codec.INT8
    tensor = InputTensor(cast_floats(values, kind), kind)
    response = batch([bytes(payload.encode(tensor, FeatureKey(each, ENCODER), codec=codec).data) for each in (A, B)])
    expected = decoder.decode_batch(response, [A, B], OPTIONS, copy=False)[B].tensor
    hit = decoder.decode_batch(response, [A, B], OPTIONS)[B]
    if native.is_built:
        monkeypatch.delattr(payload.Payload, "body")
    hit.tensor.zero_()
    assert hit.tensor.dtype == getattr(torch, kind.label)
    assert torch.equal(hit.tensor.view(torch.uint8), expected.view(torch.uint8))
