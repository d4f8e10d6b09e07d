"""Tests for the worker protocol's framing and size limits."""

from __future__ import annotations

import io

import pytest
from edgecache.encoder.worker import wire

MESSAGES: list[tuple[wire.Message, bytes]] = [
    (wire.Ready("edgecache/tiny", "1", b"\7" * 32, 64, 192), b""),
    (wire.Failed("out of memory", is_final=False), b""),
    (wire.Encode([3, 0, 2]), b"abcde"),
    (wire.Encoded([None, wire.Fault("UndecodableImage", "truncated")]), b"\0" * 8),
]


def serialize(message: wire.Message, body: bytes) -> bytes:
    stream = io.BytesIO()
    wire.write(stream, message, [body[:2], memoryview(body)[2:]])
    return stream.getvalue()


@pytest.mark.parametrize(("message", "body"), MESSAGES)
def test_frame_round_trip(message: wire.Message, body: bytes) -> None:
    stream = io.BytesIO(serialize(message, body) * 2)
    assert wire.read(stream) == (message, body)
    assert wire.read(stream) == (message, body)
    assert wire.read(stream) is None


@pytest.mark.parametrize("cut", range(len(serialize(*MESSAGES[2]))))
def test_truncated_frame_is_end_of_stream(cut: int) -> None:
    assert wire.read(io.BytesIO(serialize(*MESSAGES[2])[:cut])) is None


@pytest.mark.parametrize(
    "lengths", [(wire.HEAD_BYTES_MAX + 1, 0), (0, wire.BODY_BYTES_MAX + 1), (2**32 - 1, 2**32 - 1)]
)
def test_lengths_past_the_limits_are_refused(lengths: tuple[int, int]) -> None:
    with pytest.raises(ValueError, match=f"at most {wire.HEAD_BYTES_MAX}"):
        wire.decode_lengths(wire.LENGTHS.pack(*lengths))


@pytest.mark.parametrize(
    ("head", "cause"),
    [
        (b"", "truncated"),
        (b"\xc1", "invalid opcode"),
        (b"\x80", "missing required field `type`"),
        (b"\x81\xa4type\xa5other", "Invalid value 'other'"),
        (b"junk", "got `int`"),
    ],
)
def test_invalid_header_is_rejected(head: bytes, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        wire.decode_message(head)
