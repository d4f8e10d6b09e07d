"""Tests that socket responses are verified and that any invalid payload counts as a miss."""

from __future__ import annotations

import pickle
import random

import numpy as np
import pytest
from edgecache.client.models import RequestOptions
from edgecache.client.transports.payload_decoder import PayloadDecoder
from edgecache.protocol import messages, native, payload
from edgecache.protocol.codecs import Codec
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.namespaces import Namespace, storage_digest

MINE, OTHER = EncoderIdentity.declared("mine", "1"), EncoderIdentity.declared("other", "1")
A, B = bytes(32), b"\1" * 32
ASK = RequestOptions("mine", None, None)


@pytest.fixture(params=[True, False], ids=["in C", "in Python"])
def looked(request, monkeypatch) -> PayloadDecoder:
    """One that has read features of the encoder before, so it knows what they are like."""
    if request.param and not native.is_built:
        pytest.skip("the C extension was not built here, or is left out")
    monkeypatch.setattr(native, "is_built", request.param)
    looked = PayloadDecoder("n", lambda call: None)
    assert looked.decode(found(stored(B)), B, ASK) is not None
    return looked


def stored(digest: bytes, encoder: EncoderIdentity = MINE, shape=(1, 99), codec=None) -> bytes:
    values = np.random.default_rng(digest[0]).standard_normal(shape, np.float32)
    return bytes(payload.encode(values, FeatureKey(digest, encoder), codec=codec).data)


def found(data: bytes):
    return messages.Found(), memoryview(data)


def batch(payloads):
    """An answer with these payloads; b"" for what is missing."""
    sizes = [len(data) or messages.NOT_STORED for data in payloads]
    return messages.Batch(sizes), memoryview(b"".join(payloads))


def test_valid_payload_is_decoded(looked) -> None:
    features, expected = looked.decode(found(stored(A)), A, ASK), payload.parse(stored(A))
    assert features.array.tobytes() == expected.array().tobytes()
    assert not features.array.flags.writeable
    assert (features.key, features.fidelity, features.codec) == (expected.key, expected.fidelity, "int8")
    assert (features.source, features.node, features.shape, features.note) == ("memory", "n", (1, 99), {})
    assert features.kept.codes.nbytes == 99
    sent = pickle.dumps(looked.decode(found(stored(A)), A, ASK))  # to another process
    assert pickle.loads(sent).key == features.key  # noqa: S301


@pytest.mark.parametrize(
    "answer",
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
def test_invalid_response_is_a_miss(looked, answer) -> None:
    assert looked.decode(answer, A, ASK) is None


def test_insufficient_fidelity_is_a_miss(looked) -> None:
    assert looked.decode(found(stored(A)), A, RequestOptions("mine", None, 0.99)) is not None
    assert looked.decode(found(stored(A)), A, RequestOptions("mine", None, 1.0)) is None


def test_namespaced_payload_uses_a_derived_digest(looked) -> None:
    ask = RequestOptions("mine", None, None, Namespace("a secret of the program".replace(" ", "-")))
    assert looked.decode(found(stored(A)), A, ask) is None
    for _ in range(2):
        assert looked.decode(found(stored(storage_digest(A, ask.namespace))), A, ask).key.digest == A


def test_each_payload_of_a_batch_is_verified(looked) -> None:
    first, second = stored(A), stored(A)  # the second was asked for by another digest
    answer = batch([first, b"", second])
    assert list(looked.decode_batch(answer, [A, b"\2" * 32, B], ASK)) == [A]
    assert looked.decode_batch(answer, [A], ASK) == {}, "an answer to other digests"
    assert looked.decode_batch((messages.Batch([len(first) + 99]), memoryview(first)), [A], ASK).keys() <= {A}
    assert looked.decode_batch(None, [A], ASK) == looked.decode_batch(batch([]), [], ASK) == {}


def test_c_and_python_agree_on_mixed_batches(looked) -> None:
    chance, digests = random.Random(1), [bytes([n]) * 32 for n in range(9)]
    kinds = [{}, {}, {}, {"codec": Codec.FLOAT16}, {"shape": (3, 99)}, {"encoder": OTHER}]
    for _ in range(60):
        payloads = [stored(digest, **chance.choice(kinds)) for digest in digests]
        for at in chance.sample(range(9), chance.randrange(4)):
            damaged = bytearray(payloads[at])
            damaged[chance.randrange(len(damaged))] ^= 1
            payloads[at] = chance.choice([b"", bytes(damaged), payloads[at - 1]])
        expected = {}
        for digest, data in zip(digests, payloads, strict=True):
            try:
                expected[digest] = payload.parse(data, FeatureKey(digest, MINE).packed).array().tobytes()
            except payload.CorruptPayload:
                continue
        taken = looked.decode_batch(batch(payloads), digests, ASK)
        assert {digest: features.array.tobytes() for digest, features in taken.items()} == expected
        assert all(features.key.digest == digest for digest, features in taken.items())
